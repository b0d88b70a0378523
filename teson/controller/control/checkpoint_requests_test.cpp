#include "teson/controller/control/checkpoint_requests.h"

#include <gtest/gtest.h>

namespace teson::controller {
namespace {

TEST(CheckpointRequestsTest, a_request_waits_for_the_end_of_a_later_checkpoint) {
  CheckpointRequests requests;
  std::vector<std::string> answers;
  const auto reply = [&](const Result<std::string>& folder) {
    answers.push_back(folder.value_or("an error"));
  };
  requests.add(5, reply);
  requests.ended({.step = 6, .is_deferred = true});
  requests.ended({.step = 5, .written = true, .text = "five"});
  EXPECT_TRUE(requests.are_waiting());
  requests.add(7, reply);
  requests.ended({.step = 7, .written = true, .text = "seven"});
  requests.ended({.step = 8, .text = "no space left"});
  EXPECT_EQ(answers, (std::vector<std::string>{"seven", "an error"}));
  EXPECT_FALSE(requests.are_waiting());
}

}  // namespace
}  // namespace teson::controller
