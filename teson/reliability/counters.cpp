#include "teson/reliability/counters.h"

#include <sstream>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/console/terminal_text.h"

namespace teson::reliability {
namespace {

constexpr std::size_t columns_max = 160;
/// A good line damages one frame of many millions. Fewer than `damaged_min` may be from the moment
/// in which a cable was plugged in.
constexpr std::int64_t frames_for_one_damaged = 10'000;
constexpr std::int64_t damaged_min = 1000;

std::string shown(const std::string& text) {
  return console::truncate_to_width(console::printable(text), columns_max);
}

std::optional<Finding> judge_nvidia_error(const std::string& line) {
  const auto has = [&line](const char* part) { return line.find(part) != std::string::npos; };
  std::string_view advice;
  if (has("GPU is lost") || has("Unable to determine the device handle")) {
    advice = "a GPU is gone: start the machine anew; if it comes again, replace it";
  } else if (has("GPU requires reset")) {
    advice = "a GPU needs a reset: run nvidia-smi --gpu-reset, or reboot";
  } else if (has("Driver/library version mismatch")) {
    advice = "the NVIDIA driver was upgraded, but the old one is still loaded: reboot";
  } else if (has("Unknown Error")) {
    advice = "the NVIDIA driver cannot reach a GPU: restart the container, or reboot";
  } else {
    return std::nullopt;
  }
  return Finding{true, fmt::format("{} ({})", advice, shown(line))};
}

bool is_bus_id(const std::string& text) {
  return text.find(':') != text.rfind(':') &&
         text.find_first_not_of("0123456789ABCDEFabcdef:.") == std::string::npos;
}

void judge_amd_gpu(const nlohmann::json& gpu, GpuSurvey& survey) {
  if (!gpu.contains("gpu") || !gpu.at("gpu").is_number_unsigned()) return;
  ++survey.gpus;
  // These are the names of ROCm 5, of 6.0, and of later releases.
  for (const char* name : {"uncorrectable", "total_uncorrectable", "total_uncorrectable_count"}) {
    if (!gpu.contains("ecc") || !gpu.at("ecc").contains(name)) continue;
    const auto& errors = gpu.at("ecc").at(name);  // "N/A" without ECC
    if (!errors.is_number_unsigned() || errors.get<std::uint64_t>() == 0) continue;
    survey.findings.push_back({true, fmt::format("a GPU has uncorrectable ECC errors: reset it; if "
                                                 "they recur, replace it (GPU {})",
                                                 gpu.at("gpu").get<std::uint64_t>())});
  }
}

}  // namespace

GpuSurvey judge_nvidia_answer(std::string_view answer) {
  GpuSurvey survey;
  auto& findings = survey.findings;
  std::istringstream lines{std::string(answer)};
  for (std::string line; std::getline(lines, line);) {
    if (const auto error = judge_nvidia_error(line)) {
      findings.push_back(*error);
      continue;
    }
    // "00000000:3B:00.0, 0, Not Active, Not Active, P0"; what a GPU does not count is "[N/A]".
    std::istringstream fields(line);
    std::string gpu, errors, is_hot, is_braked;
    std::getline(fields, gpu, ',');
    std::getline(fields, errors, ',');
    std::getline(fields, is_hot, ',');
    if (!std::getline(fields, is_braked, ',') || !is_bus_id(gpu)) continue;
    ++survey.gpus;
    std::int64_t count = 0;
    if (std::istringstream(errors) >> count && count > 0) {
      findings.push_back({true, fmt::format("a GPU's memory is faulty: reset it; if it comes "
                                            "again, replace it ({})",
                                            shown(gpu))});
    }
    if (is_hot == " Active") {
      findings.push_back({false, fmt::format("a GPU is too hot, and computes at half its speed or "
                                             "less: look at its cooling ({})",
                                             shown(gpu))});
    }
    if (is_braked == " Active") {
      findings.push_back(
          {false, fmt::format("a GPU gets too little power, and computes at half its "
                              "speed or less: look at the power supply ({})",
                              shown(gpu))});
    }
  }
  return survey;
}

GpuSurvey judge_amd_answer(std::string_view answer) {
  GpuSurvey survey;
  // Warnings may surround the JSON, of which only the outermost value begins a line.
  std::istringstream text{std::string(answer)};
  for (std::string rest; text && survey.gpus == 0; std::getline(text, rest)) {
    if (text.peek() != '[' && text.peek() != '{') continue;
    nlohmann::json json;
    try {
      text >> json;
    } catch (const nlohmann::json::exception&) {
      continue;
    }
    judge_amd_gpu(json, survey);  // up to ROCm 6.0, a single GPU is in no list
    for (const auto& gpu : json.contains("gpu_data") ? json.at("gpu_data") : json)
      judge_amd_gpu(gpu, survey);
  }
  return survey;
}

std::int64_t uncorrected_errors(std::string_view text) {
  std::istringstream words{std::string(text)};
  std::string name;
  std::int64_t count = 0;
  while (words >> name >> count) {
    if (name == "ue:") return count;
  }
  return 0;
}

std::optional<Finding> judge_interface(const std::string& name, const Received& received) {
  if (received.damaged < damaged_min || received.damaged <= received.whole / frames_for_one_damaged)
    return std::nullopt;
  return Finding{true, fmt::format("a cable or a port of the network is faulty: have both checked "
                                   "({}: more than one of {} frames arrives damaged)",
                                   shown(name), frames_for_one_damaged)};
}

}  // namespace teson::reliability
