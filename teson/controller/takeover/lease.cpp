#include "teson/controller/takeover/lease.h"

#include <mutex>
#include <utility>

#include <fmt/format.h>
#include <sys/stat.h>

#include "teson/base/file.h"
#include "teson/base/file_exists.h"
#include "teson/base/random.h"
#include "teson/base/world.h"
#include "teson/console/output.h"
#include "teson/hosts/programs.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

constexpr Duration renewal_interval = std::chrono::seconds(1);
// A lease that was certainly held this recently cannot have been claimed since.
constexpr Duration lease_trust = LeaseWatch::expiry / 2;
constexpr auto lease_folder = "lease";
constexpr auto successor_prefix = "successor";

// NFS may repeat a request whose answer was lost, and then reports that the source is missing.
bool is_renamed(const fs::path& from, const fs::path& to, std::error_code& code) {
  fs::rename(from, to, code);
  return !code || read_file(to);
}

}  // namespace

void Lease::revoke(const job::RunPaths& paths) {
  std::error_code code;
  for (const fs::path& file : fs::directory_iterator(paths.dir / lease_folder, code))
    fs::remove(file, code);
}

Result<fs::path> Lease::create(const job::RunPaths& paths, const std::string& text,
                               bool is_successor) {
  const fs::path folder = paths.dir / lease_folder;
  ::mkdir(folder.c_str(), 0700);  // the text may hold the values of --env
  const fs::path file =
      folder / fmt::format("{}{:016x}", is_successor ? successor_prefix : "", entropy64());
  TESON_TRY_VOID(write_file_atomic(file, text));
  return file;
}

Lease::Lease(fs::path file) : file_(std::move(file)) {
  renew();
  thread_ = Thread("teson-lease", [this] {
    std::unique_lock lock(mutex_);
    while (!changed_.wait_until(lock, renewed_ + renewal_interval, [this] { return has_ended_; })) {
      lock.unlock();
      renew();
      lock.lock();
    }
  });
}

Lease::~Lease() {
  {
    const std::lock_guard lock(mutex_);
    has_ended_ = true;
  }
  changed_.notify_all();
  thread_.join();
  renew();
  std::error_code code;
  fs::remove(file_, code);
}

void Lease::confirm(std::optional<Instant> host_lost_at) {
  const Instant asked = now();
  const bool has_paused = asked > std::exchange(confirmed_, asked) + lease_trust;
  // An agent may notice the loss later than the controller does.
  const bool has_rival = host_lost_at && asked < *host_lost_at + 2 * LeaseWatch::claim_window;
  if (!has_paused && !has_rival) return;
  const auto is_recent = [this] { return now() < renewed_ + lease_trust; };
  std::unique_lock lock(mutex_);
  if (changed_.wait_for(lock, renewal_interval, is_recent)) return;
  console::tell_message("waiting for the run folder, to see whether another node has taken over");
  changed_.wait(lock, is_recent);
}

void Lease::renew() {
  const Instant began = now();
  const fs::path next = fs::path(file_).replace_extension(std::to_string(renewals_));
  std::error_code code;
  if (is_renamed(file_, next, code)) {
    file_ = next;
    ++renewals_;
  } else if (code == std::errc::no_such_file_or_directory && file_exists(next.parent_path())) {
    // Without its folder the whole run has moved, which the controller reports.
    console::tell_message("another node has taken over the run while this one did not answer");
    exit_at_once(hosts::ExitStatus::failed);
  }
  const std::lock_guard lock(mutex_);
  renewed_ = began;
  changed_.notify_all();
}

LeaseWatch::LeaseWatch(const job::RunPaths& paths) : folder_(paths.dir / lease_folder) {
  look();
}

void LeaseWatch::look() {
  std::error_code code;
  const fs::directory_iterator entry(folder_, code);
  // While the storage did not answer, the holder could not renew it either.
  if (std::exchange(looked_, now()) + expiry / 3 < now()) changed_ = now();
  if (entry == end(entry) || entry->path() == file_) return;
  has_seen_holder_ = !file_.empty();
  file_ = entry->path();
  changed_ = now();
}

bool LeaseWatch::is_of_successor() const {
  return file_.filename().string().starts_with(successor_prefix);
}

std::optional<fs::path> LeaseWatch::claim() {
  if (file_.empty() || now() < changed_ + expiry) return std::nullopt;
  const fs::path own = folder_ / fmt::format("{}-{:016x}", successor_prefix, entropy64());
  if (std::error_code code; !is_renamed(file_, own, code)) return std::nullopt;
  return fs::absolute(own);
}

}  // namespace teson::controller
