#include "teson/controller/control/audit_verdict.h"

#include <gtest/gtest.h>

namespace teson::controller {
namespace {

using VerdictKind = AuditVerdict::Kind;

AuditVerdict verdict_on(const std::vector<AuditEvidence>& evidence,
                        const std::set<std::string>& suspects = {}) {
  return judge_audit(evidence, suspects);
}

TEST(AuditVerdict, a_third_host_decides) {
  const auto verdict = verdict_on({{0, {"a"}, 1, 1}, {1, {"b"}, 2, 2}, {2, {"c"}, 1, 1}});
  EXPECT_EQ(verdict.kind, VerdictKind::faulty);
  EXPECT_EQ(verdict.replicas, std::set<int>{1});
  EXPECT_EQ(verdict.text, "replica 1 on 'b' computed a wrong gradient");
}

TEST(AuditVerdict, two_hosts_are_both_named_however_many_replicas_they_have) {
  const auto verdict = verdict_on({{0, {"a"}, 2, 2}, {1, {"a"}, 2, 2}, {2, {"b"}, 1, 1}});
  EXPECT_EQ(verdict.kind, VerdictKind::undecided);
  EXPECT_EQ(verdict.hosts, (std::set<std::string>{"a", "b"}));
  EXPECT_TRUE(verdict.text.starts_with("replicas 0, 1 on 'a' and replica 2 on 'b'"))
      << verdict.text;
}

TEST(AuditVerdict, one_faulty_gpu_is_found_on_one_or_two_hosts) {
  for (const char* other : {"a", "b"}) {
    const auto verdict = verdict_on({{0, {"a"}, 2, 2}, {1, {"a"}, 1, 1}, {2, {other}, 1, 1}});
    EXPECT_EQ(verdict.kind, VerdictKind::faulty);
    EXPECT_EQ(verdict.replicas, std::set<int>{0});
  }
}

TEST(AuditVerdict, a_replica_that_contradicts_itself_needs_no_third_host) {
  const auto verdict = verdict_on({{0, {"a"}, 1, 1}, {1, {"b", "c"}, 2, 1}});
  EXPECT_EQ(verdict.kind, VerdictKind::faulty);
  EXPECT_EQ(verdict.hosts, (std::set<std::string>{"b", "c"}));
}

TEST(AuditVerdict, a_suspect_that_disagrees_with_a_spare_is_faulty) {
  const std::set<std::string> suspects = {"a", "b"};
  const auto verdict = verdict_on({{0, {"spare"}, 1, 1}, {1, {"b"}, 2, 2}}, suspects);
  EXPECT_EQ(verdict.kind, VerdictKind::faulty);
  EXPECT_EQ(verdict.hosts, std::set<std::string>{"b"});
  EXPECT_EQ(verdict_on({{0, {"a"}, 1, 1}, {1, {"b"}, 2, 2}}, suspects).kind,
            VerdictKind::undecided);
}

TEST(AuditVerdict, three_results_name_everybody) {
  const auto verdict = verdict_on({{0, {"a"}, 1, 1}, {1, {"b"}, 2, 2}, {2, {"c"}, 3, 3}});
  EXPECT_EQ(verdict.kind, VerdictKind::undecided);
  EXPECT_EQ(verdict.replicas, (std::set<int>{0, 1, 2}));
}

TEST(AuditVerdict, a_nondeterministic_model_blames_no_host) {
  const auto verdict = verdict_on({{0, {"a"}, 1, 2}, {1, {"b"}, 3, 1}, {2, {"c"}, 1, 1}});
  EXPECT_EQ(verdict.kind, VerdictKind::nondeterministic);
  EXPECT_TRUE(verdict.hosts.empty());
}

}  // namespace
}  // namespace teson::controller
