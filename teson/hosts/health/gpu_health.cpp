#include "teson/hosts/health/gpu_health.h"

#include <algorithm>
#include <chrono>
#include <optional>
#include <string>

#include <fmt/format.h>

#include "teson/base/append.h"
#include "teson/base/clock.h"
#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/console/terminal_text.h"
#include "teson/data/installed_python.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/local_gpus.h"
#include "teson/hosts/programs.h"
#include "teson/reliability/counters.h"

namespace teson::hosts {
namespace {

/// An idle driver initializes itself for each query, in up to three seconds a GPU.
constexpr Duration answer_max = std::chrono::seconds(60);
constexpr Duration admission_max = std::chrono::minutes(2);

/// The exit status and the output in an error of output_of: "'NAME' ended with status 9: TEXT".
std::pair<int, std::string> status_and_output(const Error& error) {
  constexpr std::string_view mark = "' ended with status ";
  const std::size_t at = error.message.find(mark);
  if (at == std::string::npos) return {-1, error.message};
  const std::size_t colon = error.message.find(": ", at);
  return {std::stoi(error.message.substr(at + mark.size())),
          colon == std::string::npos ? "" : error.message.substr(colon + 2)};
}

std::string last_line(const std::string& text) {
  constexpr std::size_t columns = 300;
  return console::truncate_to_width(console::printable(text.substr(text.rfind('\n') + 1)), columns);
}

reliability::Finding unchecked(const std::string& why) {
  return {false, std::string(gpus_not_checked) + why};
}

/// What the vendors' tools have said so far.
struct ToolAnswers {
  std::vector<reliability::Finding> findings;
  std::optional<int> gpus;
  std::string obstacle;  ///< why an installed tool could not count them

  /// `no_gpus`: how the tool says that there are none.
  void ask(const std::vector<std::string>& command,
           reliability::GpuSurvey (*judge)(std::string_view), std::string_view no_gpus) {
    const std::string& tool = command.front();
    const auto answer = output_of(command, "", now() + answer_max);
    if (!answer && answer.error().message.starts_with("start '")) return;  // it is not installed
    const auto [status, output] =
        answer ? std::pair(0, *answer) : status_and_output(answer.error());
    const reliability::GpuSurvey survey = judge(output);
    append(findings, survey.findings);
    if (status == 0 && survey.gpus > 0) {
      gpus = survey.gpus;
      obstacle.clear();
      return;
    }
    const std::string said =
        status < 0 ? last_line(output)
                   : fmt::format("{} exits with status {}: {}", tool, status, last_line(output));
    if (!survey.findings.empty()) return;
    // By its manual these mean loose power cables, an interrupt problem, and a GPU off the bus.
    if (tool == "nvidia-smi" && (status == 8 || status == 10 || status == 15)) {
      findings.push_back({true, said});
    } else if (contains(output, no_gpus)) {
      findings.push_back({false, said});
      gpus = 0;
    } else {
      obstacle = said;
    }
  }
};

}  // namespace

std::vector<reliability::Finding> examine_gpus(int expected) {
  if (const auto locked = locked_amd_gpus()) return {{expected > 0, *locked}};
  ToolAnswers answers;
  answers.ask({"nvidia-smi", fmt::format("--query-gpu={}", reliability::nvidia_fields),
               "--format=csv,noheader"},
              reliability::judge_nvidia_answer, "No devices were found");
  auto& [findings, gpus, obstacle] = answers;
  // Either may be installed without its driver, beside the other.
  if (gpus.value_or(0) == 0) {
    answers.ask({"amd-smi", "metric", "--ecc", "--json"}, reliability::judge_amd_answer,
                "Unable to detect any GPU devices");
  }
  // A scheduler counts MIG instances, and nvidia-smi whole GPUs.
  if (variable("CUDA_VISIBLE_DEVICES").starts_with("MIG-")) expected = std::min(expected, 1);
  if (!obstacle.empty()) {
    findings.push_back(unchecked(obstacle));
  } else if (gpus && *gpus < expected) {
    findings.push_back({true, fmt::format("expected {} GPUs, found {}", expected, *gpus)});
  } else if (!gpus && findings.empty() && expected > 0) {
    findings.push_back(unchecked("their error counters need nvidia-smi or amd-smi"));
  }
  return findings;
}

std::optional<reliability::Finding> admit_gpus(int gpus, const std::string& python) {
  // A script might otherwise fall back to CPUs, with all its GPUs idle.
  if (const auto locked = locked_amd_gpus()) return reliability::Finding{true, *locked};
  const auto answer =
      python.empty() && torch_library_path()
          ? ask_worker({"admission", std::to_string(gpus)}, admission_max)
          : output_of({data::choose_python(python), gpu_check_script()}, "", now() + admission_max);
  // Only a verdict counts: a loader, a wrapper or a crash can cause any exit status.
  const std::string output = answer ? *answer : status_and_output(answer.error()).second;
  constexpr std::string_view faulty = "admission: faulty: ";
  for (std::string_view rest = output; !rest.empty();) {
    const std::string line(take_line(rest));
    if (line.starts_with("admission: healthy")) return std::nullopt;
    if (line.starts_with(faulty))
      return reliability::Finding{true, last_line(line.substr(faulty.size()))};
  }
  return unchecked("the admission check gave no verdict: " + last_line(output));
}

}  // namespace teson::hosts
