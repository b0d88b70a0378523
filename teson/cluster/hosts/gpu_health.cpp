#include "teson/cluster/hosts/gpu_health.h"

#include <algorithm>
#include <chrono>
#include <optional>
#include <string>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/cluster/installed_torch.h"
#include "teson/cluster/programs.h"
#include "teson/console/terminal_text.h"
#include "teson/reliability/counters.h"

namespace teson::cluster {
namespace {

/// An idle driver initializes itself for each query, in up to three seconds a GPU.
constexpr Duration answer_max = std::chrono::seconds(60);
constexpr Duration admission_max = std::chrono::minutes(5);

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
  return console::printable(text.substr(text.rfind('\n') + 1));
}

/// Unset if the tool is not installed, or could not say how many GPUs there are.
std::optional<int> ask(const std::vector<std::string>& command,
                       reliability::GpuSurvey (*judge)(std::string_view),
                       std::vector<reliability::Finding>& findings) {
  const std::string& tool = command.front();
  const auto answer = output_of(command, "", now() + answer_max);
  if (!answer && answer.error().kind == ErrorKind::timed_out) {
    findings.push_back(
        {true, fmt::format("the driver of the GPUs does not answer {}: reboot", tool)});
    return std::nullopt;
  }
  const auto [status, output] = answer ? std::pair(0, *answer) : status_and_output(answer.error());
  if (status < 0) return std::nullopt;
  const reliability::GpuSurvey survey = judge(output);
  findings.insert(findings.end(), survey.findings.begin(), survey.findings.end());
  if (status == 0 || !survey.findings.empty()) return survey.gpus;
  // By its manual these mean loose power cables, an interrupt problem, and a GPU off the bus.
  const bool is_fault = tool == "nvidia-smi" && (status == 8 || status == 10 || status == 15);
  findings.push_back(
      {is_fault, fmt::format("{} exits with status {}: {}", tool, status, last_line(output))});
  constexpr int unknown_argument = 2;
  return status == unknown_argument ? std::nullopt : std::optional(survey.gpus);
}

}  // namespace

std::vector<reliability::Finding> examine_gpus(int expected) {
  std::vector<reliability::Finding> findings;
  const auto nvidia = ask({"nvidia-smi", fmt::format("--query-gpu={}", reliability::nvidia_fields),
                           "--format=csv,noheader"},
                          reliability::judge_nvidia_answer, findings);
  // It may be installed without its driver, beside NVIDIA's.
  const auto amd = nvidia.value_or(0) > 0 ? std::nullopt
                                          : ask({"amd-smi", "metric", "--ecc", "--json"},
                                                reliability::judge_amd_answer, findings);
  const int found = nvidia.value_or(0) + amd.value_or(0);
  if (found >= expected) return findings;
  if (nvidia || amd) {
    findings.push_back({true, fmt::format("expected {} GPUs, found {}", expected, found)});
  } else {
    findings.push_back({false, "neither nvidia-smi nor amd-smi could count the GPUs"});
  }
  return findings;
}

Result<void> admit_gpus(int gpus) {
  const auto command = worker_command({"admission", std::to_string(gpus)});
  if (!command) return fail(ErrorKind::unimplemented, command.error().message);
  const auto answer = output_of(*command, "", now() + admission_max);
  if (answer) return {};
  if (answer.error().kind == ErrorKind::timed_out)
    return fail(ErrorKind::failed, "a GPU hangs in a matmul or a copy");
  return fail(ErrorKind::failed, last_line(status_and_output(answer.error()).second));
}

}  // namespace teson::cluster
