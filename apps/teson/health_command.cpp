#include <string>

#include <CLI/CLI.hpp>
#include <fmt/format.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/append.h"
#include "teson/base/host_name.h"
#include "teson/hosts/health/gpu_health.h"
#include "teson/reliability/health.h"
#include "teson/reliability/network_counters.h"

namespace teson::apps {
namespace {

struct HealthArguments {
  std::string folder = ".";
  int hours = 24;
  int gpus = 0;
  bool test = false;
};

int run_health(const HealthArguments& arguments) {
  bool is_sick = false;
  const char* caveat = "";
  reliability::Examination examination(arguments.folder, std::chrono::hours(arguments.hours));
  auto findings = examination.look();
  for (const auto& more :
       {reliability::NetworkCounters().look(), hosts::examine_gpus(arguments.gpus)})
    append(findings, more);
  if (arguments.test) {
    if (const auto finding = hosts::admit_gpus(std::max(arguments.gpus, 1)))
      findings.push_back(*finding);
  }
  for (const auto& finding : findings) {
    fmt::print("{}: {}\n", finding.is_sick ? "sick" : "note", finding.text);
    is_sick |= finding.is_sick;
    if (finding.text.starts_with(hosts::gpus_not_checked)) caveat = ", as far as it was checked";
  }
  if (!is_sick) fmt::print("{} is healthy{}\n", host_name(), caveat);
  return is_sick ? ExitStatus::failed : ExitStatus::done;
}

}  // namespace

void add_health(Commands& commands) {
  auto [command, arguments] =
      commands.add("health",
                   "Check this host's kernel log, memory, GPUs, disk, network "
                   "and clock. Exit status 1 if it is unhealthy",
                   run_health);
  command->add_option("folder", arguments->folder, "Directory whose disk to check")
      ->capture_default_str();
  command->add_option("--hours", arguments->hours, "Hours of kernel log to scan")
      ->check(number_from(1, 10'000))
      ->capture_default_str();
  command->add_option("--gpus", arguments->gpus, "Number of GPUs that this host should have")
      ->check(number_from(1, 1024));
  command->add_flag("--test", arguments->test,
                    "Also run the admission check: a matmul and a bandwidth test on each GPU");
}

}  // namespace teson::apps
