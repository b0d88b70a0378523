#pragma once

#include <cstdint>

namespace teson::simulation {

class JobScenario;

/// Sequences of failures that random strikes would need thousands of seeds to find.
class Coincidences {
 public:
  Coincidences(JobScenario& job, std::uint64_t seed) : job_(job), seed_(seed) {}

  /// Gives some seeds such a sequence instead of random strikes, and a job that suits it.
  void plan(bool is_scripted);
  bool is_planned() const { return kind_ != Kind::none; }
  void stage();
  /// Comes first in a worker.
  void delay_latecomer() const;
  /// Whether random strikes begin with the death of a donor.
  bool strikes_donor() const;
  /// Before a random strike: until a moment of a blocking connection, or until training goes on.
  void wait_for_fabric() const;

 private:
  void kill_members_as_latecomer_joins();
  void kill_replicas_while_others_follow();
  void let_latecomer_load_running_step();

  JobScenario& job_;
  const std::uint64_t seed_;
  enum class Kind : std::uint8_t { none, late_survivor, two_followers, late_loader };
  Kind kind_ = Kind::none;
  bool holds_latecomer_ = true;
};

}  // namespace teson::simulation
