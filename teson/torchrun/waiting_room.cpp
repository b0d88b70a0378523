#include "teson/torchrun/waiting_room.h"

#include <algorithm>
#include <fstream>

#include <fmt/format.h>

#include "teson/base/file_exists.h"
#include "teson/base/random.h"

namespace teson::torchrun {
namespace {

// Thousands of launchers may wait.
constexpr Duration waiter_interval = std::chrono::seconds(3);

}  // namespace

// Only a second launcher shows that the folder is shared.
WaitingRoom::WaitingRoom(std::filesystem::path folder, int nodes_min)
    : folder_(std::move(folder)),
      nodes_min_(std::max(nodes_min, 2)),
      file_(folder_ / fmt::format("{:016x}", entropy64())) {}

WaitingRoom::~WaitingRoom() {
  std::error_code code;
  if (renewals_ > 0) std::filesystem::remove(file_, code);
}

bool WaitingRoom::wait() {
  if (now() < std::max(began_ + patience, renewed_ + waiter_interval)) return false;
  renew();
  return count_living() >= nodes_min_ && claim();
}

// A folder that cannot be written must not keep node 0 out.
bool WaitingRoom::admits_first_node() {
  return !file_exists(folder_) || claim() || now() > began_ + 2 * patience;
}

void WaitingRoom::close() {
  std::error_code code;
  std::filesystem::remove_all(folder_, code);
}

void WaitingRoom::renew() {
  renewed_ = now();
  const auto old = file_;
  file_.replace_extension(std::to_string(++renewals_));
  std::error_code code;
  std::filesystem::rename(old, file_, code);
  if (!code) return;
  std::filesystem::create_directories(folder_, code);
  std::ofstream{file_};
}

// A file that never changes its name was left by a launcher that has been killed.
int WaitingRoom::count_living() {
  std::error_code code;
  for (std::filesystem::directory_iterator entry(folder_, code); !code && entry != end(entry);
       entry.increment(code)) {
    Waiter& waiter = waiters_[entry->path().stem()];
    const std::string before = std::exchange(waiter.file, entry->path().filename());
    if (!before.empty() && before != waiter.file) waiter.alive_until = now() + 3 * waiter_interval;
  }
  const auto is_living = [](const auto& each) { return now() < each.second.alive_until; };
  return static_cast<int>(std::ranges::count_if(waiters_, is_living));
}

// Claims are numbered, since the launcher that has made one may die before it holds the lease.
bool WaitingRoom::claim() {
  const auto next = [this] { return folder_ / fmt::format("claim-{}", claims_); };
  for (; file_exists(next()); ++claims_)
    may_claim_at_ = now() + patience;
  std::error_code code;
  return now() >= may_claim_at_ && std::filesystem::create_directory(next(), code);
}

}  // namespace teson::torchrun
