#include "teson/actor/log_relay.h"

#include <algorithm>
#include <mutex>
#include <string>
#include <utility>

#include <fcntl.h>
#include <fmt/format.h>
#include <sys/mman.h>
#include <unistd.h>

#include "teson/actor/internal/proc_life.h"
#include "teson/base/file.h"

namespace teson::actor {
namespace {

constexpr Duration relay_interval = std::chrono::milliseconds(50);
constexpr std::size_t spool_name_bytes_max = 249;  // memfd_create(2); lsof shows the name
constexpr off_t relay_piece_bytes = 1 << 20;
constexpr off_t spool_tail_bytes = 1 << 16;  // stay in memory, for ProcLife::last_lines

// A process whose log is complete by the time its end is reported.
class RelayedLife final : public detail::ProcLife {
 public:
  RelayedLife(std::unique_ptr<ProcLife> life, std::shared_ptr<LogRelay> relay)
      : relay_(std::move(relay)), life_(std::move(life)) {}

  std::int64_t pid() const override { return life_->pid(); }
  std::string host() const override { return life_->host(); }
  Result<void> signal(int number) override { return life_->signal(number); }
  void watch(Ended ended) override { life_->watch(std::move(ended)); }
  void unwatch() override { life_->unwatch(); }
  std::vector<std::string> last_lines() const override {
    relay_->flush();
    return life_->last_lines();
  }

 private:
  const std::shared_ptr<LogRelay> relay_;
  const std::unique_ptr<ProcLife> life_;
};

class RelayingLauncher final : public detail::Launcher {
 public:
  Result<std::unique_ptr<detail::ProcLife>> start(net::Loop& loop, std::string host,
                                                  const detail::ChildSpec& given,
                                                  std::optional<int> socket) override {
    detail::ChildSpec spec = given;
    if (spec.environment.erase(relay_log_request) > 0)
      spec.log_file = relay_->spool_for(spec.log_file);
    TESON_TRY(auto life, detail::system_launcher()->start(loop, std::move(host), spec, socket));
    return std::make_unique<RelayedLife>(std::move(life), relay_);
  }

 private:
  const std::shared_ptr<LogRelay> relay_ = std::make_shared<LogRelay>();
};

}  // namespace

LogRelay::LogRelay()
    : thread_("teson-logs", [this] {
        std::unique_lock lock(mutex_);
        changed_.wait(lock, [this] { return is_ending_ || !spools_.empty(); });
        while (!changed_.wait_for(lock, relay_interval, [this] { return is_ending_; }))
          copy();
      }) {}

LogRelay::~LogRelay() {
  {
    const std::lock_guard lock(mutex_);
    is_ending_ = true;
    copy();
  }
  changed_.notify_all();
  thread_.join();
}

std::filesystem::path LogRelay::spool_for(const std::filesystem::path& log) {
  const std::lock_guard lock(mutex_);
  Spool& spool = spools_[log];
  changed_.notify_all();
  std::error_code code;
  const std::string name =
      std::filesystem::absolute(log, code).string().substr(0, spool_name_bytes_max);
  if (!spool.memory) spool = {Fd(::memfd_create(name.c_str(), MFD_CLOEXEC)), storage_.make<Fd>()};
  const auto is_open = storage_.call([log, file = spool.log] {
    *file = open_file(log, O_WRONLY | O_CREAT | O_APPEND).value_or(Fd());
    return static_cast<bool>(*file);
  });
  // A standby opens the path itself, so "self" would not do.
  const auto descriptors = std::filesystem::canonical("/proc/self/fd", code);
  if (is_open == false || !spool.memory || code) return log;
  return descriptors / std::to_string(spool.memory.get());
}

void LogRelay::flush() {
  const std::lock_guard lock(mutex_);
  copy();
  storage_.wait();
}

void LogRelay::copy() {
  for (auto& [path, spool] : spools_) {
    const int memory = spool.memory.get();
    const off_t end = ::lseek(memory, 0, SEEK_END);
    if (end < spool.taken) spool.taken = 0;  // truncated, as by "> /dev/stderr"
    while (spool.taken < end) {
      std::string text(std::min(end - spool.taken, relay_piece_bytes), '\0');
      if (::pread(memory, text.data(), text.size(), spool.taken) != std::ssize(text)) break;
      spool.taken += std::ssize(text);
      if (const off_t old = spool.taken - spool_tail_bytes; old > 0)
        ::fallocate(memory, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 0, old);
      if (storage_.is_full()) {
        spool.dropped_bytes += text.size();
        continue;
      }
      if (const auto dropped = std::exchange(spool.dropped_bytes, 0))
        text.insert(0,
                    fmt::format("\nteson: the storage stalled; {} bytes are missing\n", dropped));
      storage_.post([file = spool.log, text] { (void)write_all(file->get(), text, {}); },
                    text.size());
    }
  }
}

std::shared_ptr<detail::Launcher> relaying_launcher() {
  return std::make_shared<RelayingLauncher>();
}

}  // namespace teson::actor
