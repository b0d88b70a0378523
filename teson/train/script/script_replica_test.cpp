#include "teson/train/script/script_replica.h"

#include <optional>
#include <string>

#include <gtest/gtest.h>

namespace teson::train {
namespace {

struct SavingScript final : Script {
  Result<std::string> compute(const Item&) override { return {}; }
  Result<StepMetrics> take_gradient(const float*, const Values&) override { return {}; }
  Result<Claims> digests(bool) override { return {}; }
  Result<void> save(const Allocate& allocate) override {
    *allocate(1) = std::byte{7};
    return {};
  }
  Result<std::string> weights_sha256() override { return {}; }
};

struct PhaseRecorder final : Membership {
  using Membership::Membership;
  void set_phase(quorum::Phase next) override { phase = next; }
  quorum::Phase phase = quorum::Phase::idle;
};

// If it seemed to wait for its idle peers, a slow disk would get them expelled for a hang.
TEST(ScriptReplicaTest, a_rank_that_has_copied_its_state_is_checkpointing) {
  const job::Config config;
  const Group group;
  const auto arrays = host_arrays({});
  SavingScript script;
  PhaseRecorder membership(std::nullopt);
  ScriptReplica replica(config, group, *arrays, script);
  replica.join(membership);
  ASSERT_TRUE(replica.copy_state({}, nullptr));
  EXPECT_EQ(membership.phase, quorum::Phase::checkpointing);
}

}  // namespace
}  // namespace teson::train
