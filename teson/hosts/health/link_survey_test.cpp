#include "teson/hosts/health/link_survey.h"

#include <gtest/gtest.h>

namespace teson::hosts {
namespace {

LinkSurvey survey_of(const std::map<std::string, double>& rates) {
  LinkSurvey survey;
  for (const auto& [host, rate] : rates)
    survey.measured(host, rate);
  return survey;
}

TEST(LinkSurvey, reports_a_slow_link_once_after_five_comparisons) {
  LinkSurvey survey = survey_of({{"a", 1000}, {"b", 1100}, {"slow", 100}});
  for (int round = 1; round <= 5; ++round) {
    const auto hosts = survey.next();
    ASSERT_TRUE(hosts);
    EXPECT_EQ(hosts->suspect, "slow");
    EXPECT_EQ(hosts->peer, "a");
    EXPECT_EQ(survey.compared(*hosts, 100, 1000), round == 5);
  }
  EXPECT_FALSE(survey.next());
}

TEST(LinkSurvey, the_controllers_own_host_makes_no_other_look_slow) {
  EXPECT_FALSE(survey_of({{"own", 50'000}, {"a", 1000}}).next());
  EXPECT_FALSE(survey_of({{"own", 50'000}, {"a", 1000}, {"b", 900}}).next());
}

TEST(LinkSurvey, a_host_that_was_busy_is_cleared_by_one_good_reading) {
  LinkSurvey survey = survey_of({{"a", 1000}, {"b", 1000}, {"busy", 10}});
  for (int round = 1; round <= 4; ++round)
    EXPECT_FALSE(survey.compared(*survey.next(), 10, 1000));
  EXPECT_FALSE(survey.compared(*survey.next(), 600, 1000));
  EXPECT_FALSE(survey.next());
}

TEST(LinkSurvey, a_busy_controller_slows_the_peer_too_and_blames_nobody) {
  LinkSurvey survey = survey_of({{"a", 1000}, {"b", 1000}, {"late", 10}});
  EXPECT_FALSE(survey.compared(*survey.next(), 10, 12));
  EXPECT_FALSE(survey.next());
}

}  // namespace
}  // namespace teson::hosts
