// A checkpoint's copy from the test device, whose race detector judges the order of the streams.
#include "teson/train/recovery/device_staging.h"

#include <numeric>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/engine/device/test_support.h"
#include "teson/engine/llama_engine.h"
#include "tests/test_device/process_state.h"
#include "tests/test_device/race_detector.h"

namespace teson::engine {
namespace {

using LockedDetector = test_device::Locked<test_device::RaceDetector>;

// The last update, which doubles the weights, is still queued when the checkpoint begins.
class DeviceStagingTest : public testing::Test {
 protected:
  static constexpr std::size_t elements = (std::size_t{5} << 20) + 3;  // two chunks

  void SetUp() override {
    std::iota(saved_.begin(), saved_.end(), 0.0F);
    arrays_->write(saved_, weights_.get());
    arrays_->add(weights_.get(), weights_.get(), elements);
    fill_ =
        train::stage_from_device(*arrays_, loan_, {{{weights_.get(), elements}, saved_.data()}});
  }

  std::unique_ptr<train::Engine> engine_ = llama_engine(on_test_device({}), 300).value();
  std::unique_ptr<train::Arrays> arrays_ = engine_->backend().make_arrays(engine_->layout());
  train::Array weights_ = arrays_->allocate(elements);
  std::vector<float> saved_ = std::vector<float>(elements);
  train::StateLoan loan_;
  checkpoint::StateCopy::Fill fill_;
};

TEST_F(DeviceStagingTest, copies_the_saved_step_while_the_next_pass_runs) {
  EXPECT_EQ(loan_.unread_bytes(), elements * sizeof(float));
  const train::Array activations = arrays_->allocate(elements);
  LockedDetector()->stall(0, this);  // A copy that waited for the pass would throw "hang".
  arrays_->copy({weights_.get(), elements}, activations.get());
  const Result<void> filled = fill_();
  LockedDetector()->release(this);
  ASSERT_TRUE(filled) << filled.error().message;

  EXPECT_EQ(loan_.unread_bytes(), 0U);
  arrays_->clear(weights_.get(), elements);  // The next update is no race.
  for (std::size_t i = 0; i < elements; ++i)
    ASSERT_EQ(saved_[i], static_cast<float>(2 * i));
}

TEST_F(DeviceStagingTest, races_with_an_update_that_does_not_wait) {
  arrays_->clear(weights_.get(), elements);
  EXPECT_THAT(fill_().error().message, testing::HasSubstr("race: "));
}

TEST_F(DeviceStagingTest, reads_nothing_after_a_recall) {
  loan_.recall();
  arrays_->clear(weights_.get(), elements);
  EXPECT_THAT(fill_().error().message, testing::HasSubstr("has replaced its state"));
}

}  // namespace
}  // namespace teson::engine
