#include "teson/engine/devices.h"

#include <string>

#include <c10/util/Exception.h>
#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/engine/torch_error.h"

namespace teson::engine {
namespace {

TEST(Devices, a_full_memory_is_told_with_what_helps) {
  const c10::OutOfMemoryError error({__func__, __FILE__, __LINE__}, "CUDA out of memory. Tried …");
  const std::string message = from_torch("forward pass", error).value().message;
  for (const char* part : {"forward pass: CUDA out of memory", "batch.sequences", "bf16"})
    EXPECT_THAT(message, testing::HasSubstr(part));
  EXPECT_EQ(message.find('\n'), std::string::npos);
}

}  // namespace
}  // namespace teson::engine
