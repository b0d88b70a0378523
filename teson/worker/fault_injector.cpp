#include "teson/worker/fault_injector.h"

#include <algorithm>
#include <csignal>
#include <stdexcept>
#include <thread>
#include <utility>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/host_name.h"
#include "teson/base/log.h"

namespace teson::worker {

FaultInjector::FaultInjector(job::FaultPlan plan, std::filesystem::path faults, int replica,
                             bool has_other_hosts, std::function<void(std::uint64_t key)> flip_bit)
    : plan_(std::move(plan)),
      faults_(std::move(faults)),
      replica_(replica),
      victim_(has_other_hosts ? host_name() : fmt::format("process {}", ::getpid())),
      flip_bit_(std::move(flip_bit)) {}

bool FaultInjector::operator()(std::int64_t step, job::FaultPhase phase) const {
  bool poison = false;
  for (const auto& fault : plan_.due(replica_, step, phase)) {
    const auto claimed = job::claim_fault(faults_, fault, wall_ns());
    if (!claimed) log_error("inject", "{}", claimed.error().message);
    if (!claimed || !*claimed) continue;
    switch (fault.kind) {
      case job::FaultKind::kill:
        ::kill(::getpid(), SIGKILL);
        break;
      case job::FaultKind::stop:
        ::kill(::getpid(), SIGSTOP);
        break;
      case job::FaultKind::segfault:
        std::signal(SIGSEGV, SIG_DFL);
        ::kill(::getpid(), SIGSEGV);
        break;
      case job::FaultKind::exception:
        throw std::runtime_error(fmt::format("injected exception at step {}", step));
      case job::FaultKind::hang:
        while (true)
          std::this_thread::sleep_for(std::chrono::hours(1));
      case job::FaultKind::nan:
        poison = true;
        break;
      case job::FaultKind::bitflip:
        flip_bit_(static_cast<std::uint64_t>(step));
        break;
      case job::FaultKind::miscompute:
        if (const auto written = write_file_atomic(victim_file(fault), victim_); !written)
          log_error("inject", "{}", written.error().message);
        break;
    }
  }
  return poison;
}

bool FaultInjector::miscomputes(std::int64_t step) const {
  return std::ranges::any_of(plan_.faults, [&](const job::Fault& fault) {
    return fault.kind == job::FaultKind::miscompute && step >= fault.step &&
           read_file(victim_file(fault), 1024).value_or("") == victim_;
  });
}

std::filesystem::path FaultInjector::victim_file(const job::Fault& fault) const {
  return faults_ / (fault.name() + ".victim");
}

}  // namespace teson::worker
