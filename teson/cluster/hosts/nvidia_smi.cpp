#include "teson/cluster/hosts/nvidia_smi.h"

#include <chrono>

#include <fmt/format.h>

#include "teson/base/clock.h"
#include "teson/cluster/programs.h"
#include "teson/reliability/counters.h"

namespace teson::cluster {
namespace {

/// A driver that nobody uses begins anew with each question: up to three seconds a GPU.
constexpr Duration answer_max = std::chrono::seconds(60);

}  // namespace

std::vector<reliability::Finding> examine_nvidia_gpus() {
  const auto answer =
      output_of({"nvidia-smi", fmt::format("--query-gpu={}", reliability::nvidia_fields),
                 "--format=csv,noheader"},
                "", now() + answer_max);
  if (answer) return reliability::judge_nvidia_answer(*answer);
  if (answer.error().kind == ErrorKind::timed_out)
    return {reliability::Finding{
        true, "the driver of the GPUs does not answer nvidia-smi: start the machine anew"}};
  return reliability::judge_nvidia_answer(answer.error().message);
}

}  // namespace teson::cluster
