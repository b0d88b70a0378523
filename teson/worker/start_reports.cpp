#include "teson/worker/start_reports.h"

#include <ctime>
#include <filesystem>
#include <map>
#include <sstream>
#include <string>
#include <utility>
#include <vector>

#include <sys/wait.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/parse_number.h"
#include "teson/worker/stack.h"

namespace teson::worker {
namespace {

constexpr Duration look_interval = std::chrono::seconds(2);
/// Less than this between two looks is nobody's work.
constexpr Duration work_min = std::chrono::milliseconds(1);
/// The same for child processes, whose time is known only in ticks of 10 ms.
constexpr Duration children_work_min = std::chrono::milliseconds(20);

Duration time_of(clockid_t clock) {
  timespec time{};
  ::clock_gettime(clock, &time);
  return std::chrono::seconds(time.tv_sec) + Duration(time.tv_nsec);
}

// Compilers, for instance: their time is not ours before they have ended.
bool has_children() {
  siginfo_t none{};
  return ::waitid(P_ALL, 0, &none, WEXITED | WNOHANG | WNOWAIT) == 0;
}

// Not every kernel lists a process's children, so this reads the parents of all. See proc(5).
Duration time_of_descendants() {
  constexpr int fields_before_times = 9, time_fields = 4;
  std::map<pid_t, std::vector<std::pair<pid_t, long>>> children;
  std::error_code code;
  for (std::filesystem::directory_iterator entry("/proc", code), end; !code && entry != end;
       entry.increment(code)) {
    const auto pid = parse_number<pid_t>(entry->path().filename().string());
    if (!pid) continue;
    const std::string stat = read_file(entry->path() / "stat").value_or("");
    std::istringstream fields(stat.substr(stat.rfind(')') + 1));
    char state = 0;
    pid_t parent = 0;
    long field = 0, ticks = 0;
    fields >> state >> parent;
    for (int i = -fields_before_times; i < time_fields && fields >> field; ++i)
      ticks += i >= 0 ? field : 0;
    children[parent].emplace_back(*pid, ticks);
  }
  long ticks = 0;
  std::vector family{::getpid()};
  for (std::size_t i = 0; i < family.size(); ++i) {
    for (const auto& [child, own] : std::exchange(children[family[i]], {})) {
      family.push_back(child);
      ticks += own;
    }
  }
  return Duration(std::chrono::seconds(1)) / ::sysconf(_SC_CLK_TCK) * ticks;
}

}  // namespace

Duration time_of_other_threads() {
  // A worker is asked for its stack because it seems to hang, which must not make it seem busy.
  const Duration on_stacks = time_spent_on_stacks();
  return time_of(CLOCK_PROCESS_CPUTIME_ID) - time_of(CLOCK_THREAD_CPUTIME_ID) - on_stacks;
}

StartReports::StartReports(net::Loop& loop, std::function<Duration()> work,
                           std::function<void()> tell, Children children)
    : loop_(loop),
      work_(std::move(work)),
      tell_(std::move(tell)),
      children_(children),
      before_(-work_min) {
  loop_.run([this] { look(); });
}

StartReports::~StartReports() {
  loop_.run([this] { timer_.cancel(); });
}

bool StartReports::children_work() {
  if (!has_children()) return false;
  if (children_ == Children::any) return true;
  const Duration work = time_of_descendants();
  return work - std::exchange(children_before_, work) >= children_work_min;
}

void StartReports::look() {
  const Duration work = work_();
  if (work - std::exchange(before_, work) >= work_min || children_work()) tell_();
  timer_ = loop_.after(look_interval, [this] { look(); });
}

}  // namespace teson::worker
