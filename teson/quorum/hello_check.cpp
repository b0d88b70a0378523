#include "teson/quorum/hello_check.h"

#include <cstdint>

#include <fmt/format.h>

namespace teson::quorum {
namespace {

/// A job begins again once at each total loss: a number like this is damage.
constexpr std::uint64_t incarnation_max = std::uint64_t{1} << 48;

std::string text_of(Mode mode) {
  return mode == Mode::exact ? "exact" : "elastic";
}

}  // namespace

std::optional<Refused> check_hello(const MemberHello& hello, const std::string& job) {
  if (hello.protocol != protocol_version) {
    return Refused{
        "protocol", fmt::to_string(protocol_version), fmt::to_string(hello.protocol),
        "lighthouse and worker are of different builds: use one build for the whole job"};
  }
  if (hello.job != job)
    return Refused{"job", job, hello.job, "this lighthouse serves another job: check the address"};
  if (hello.id.instance == 0 || hello.id.replica < 0 || hello.id.shard != 0) {
    return Refused{"id", "an instance, a replica from 0 on, shard 0",
                   fmt::format("instance {}, replica {}, shard {}", hello.id.instance,
                               hello.id.replica, hello.id.shard),
                   "this rank's numbers are out of range"};
  }
  if (hello.incarnation >= incarnation_max) {
    return Refused{"incarnation", fmt::format("less than {}", incarnation_max),
                   fmt::to_string(hello.incarnation), "the incarnation is out of range"};
  }
  if (hello.lanes_total < 1 || hello.lanes_total > lanes_max) {
    return Refused{"lanes", fmt::format("1 to {}", lanes_max), fmt::to_string(hello.lanes_total),
                   "the number of lanes is out of range"};
  }
  return std::nullopt;
}

std::optional<Refused> check_same_plan(const MemberHello& hello, const MemberHello& reference) {
  const char* same_job =
      "all ranks of a job must have the same; start this one with the job's configuration";
  if (hello.plan_hash != reference.plan_hash) {
    return Refused{
        "plan_hash", fmt::format("{:016x}", reference.plan_hash),
        fmt::format("{:016x}", hello.plan_hash),
        "its configuration, libraries or model are not those of the ranks that train; if they "
        "were changed on purpose, end the run and start it again"};
  }
  if (hello.lanes_total != reference.lanes_total) {
    return Refused{"lanes", fmt::to_string(reference.lanes_total),
                   fmt::to_string(hello.lanes_total), same_job};
  }
  if (hello.mode != reference.mode)
    return Refused{"mode", text_of(reference.mode), text_of(hello.mode), same_job};
  return std::nullopt;
}

}  // namespace teson::quorum
