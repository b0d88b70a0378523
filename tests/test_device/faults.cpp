#include "tests/test_device/faults.h"

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <ctime>
#include <set>
#include <sstream>
#include <thread>

#include <c10/util/Exception.h>
#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "tests/test_device/process_state.h"

namespace teson::test_device {
namespace {

std::atomic<bool> abort_hangs = false, is_slow = false;
constexpr unsigned slow_seconds = 7;

struct FaultEntry {
  std::string action, scope;
  int number = 0, rank = 0;
};

FaultEntry parse_fault(const std::string& text) {
  const std::set<std::string> actions = {"kill",       "freeze", "error", "garbage",
                                         "hang_abort", "slow",   "stall"};
  std::string spaced = text;
  std::ranges::replace(spaced, ':', ' ');
  std::istringstream words(spaced);
  FaultEntry entry;
  words >> entry.action >> entry.scope >> entry.number >> entry.rank;
  TORCH_CHECK(!words.fail() && words.eof() && actions.contains(entry.action) && entry.number > 0,
              "TESON_TEST_DEVICE_FAULTS: expected an entry like kill:all_gather:1:0, found ", text);
  return entry;
}

bool claim_fault(int index) {
  const std::string folder = setting("FOLDER");
  TORCH_CHECK(!folder.empty(), "TESON_TEST_DEVICE_FAULTS needs TESON_TEST_DEVICE_FOLDER");
  const std::string path = fmt::format("{}/fired-{}", folder, index);
  const int marker = ::open(path.c_str(), O_CREAT | O_EXCL | O_WRONLY | O_CLOEXEC, 0644);
  TORCH_CHECK(marker >= 0 || errno == EEXIST, "cannot create ", path);
  if (marker >= 0) ::close(marker);
  return marker >= 0;
}

void schedule_kill() {
  sigevent event{};
  event.sigev_notify = SIGEV_SIGNAL;
  event.sigev_signo = SIGKILL;
  const itimerspec delay{.it_value = {.tv_sec = 1}};
  timer_t timer{};
  TORCH_CHECK(::timer_create(CLOCK_MONOTONIC, &event, &timer) == 0 &&
                  ::timer_settime(timer, 0, &delay, nullptr) == 0,
              "cannot start a timer");
}

}  // namespace

Fault inject_faults(const std::string& scope, int number, int rank) {
  Fault fault = Fault::none;
  std::istringstream entries(setting("FAULTS"));
  std::string text;
  for (int index = 0; std::getline(entries, text, ','); ++index) {
    const FaultEntry entry = parse_fault(text);
    if (entry.scope != scope || entry.number != number || entry.rank != rank) continue;
    if (!claim_fault(index)) continue;
    if (entry.action == "kill") std::raise(SIGKILL);
    if (entry.action == "freeze") std::raise(SIGSTOP);
    if (entry.action == "hang_abort") abort_hangs = true;
    if (entry.action == "slow") is_slow = true;
    if (entry.action == "error") fault = Fault::error;
    if (entry.action == "garbage") fault = Fault::garbage;
    if (entry.action == "stall") fault = Fault::stall;
  }
  if (fault == Fault::garbage) schedule_kill();
  return fault;
}

bool connections_block() {
  return !setting("BLOCKS").empty();
}

void inject_connect_delay(int number) {
  if (is_slow) ::sleep(slow_seconds);
  std::istringstream times(setting("BLOCKS"));
  double seconds = 0;
  for (std::string text; number > 0 && std::getline(times, text, ','); --number)
    seconds = std::stod(text);
  std::this_thread::sleep_for(std::chrono::duration<double>(seconds));
}

void inject_abort_hang() {
  if (is_slow) ::sleep(slow_seconds);
  while (abort_hangs)
    ::pause();
}

}  // namespace teson::test_device
