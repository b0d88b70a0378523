#include "tests/test_device/test_device.h"

#include <cmath>
#include <csignal>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <functional>
#include <vector>

#include <ATen/Parallel.h>
#include <ATen/core/Tensor.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/cross_entropy_loss.h>
#include <ATen/ops/embedding.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/layer_norm.h>
#include <ATen/ops/mul.h>
#include <ATen/ops/silu.h>
#include <ATen/record_function.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>
#include <gmock/gmock.h>
#include <sys/wait.h>
#include <unistd.h>

#include "teson/cuda/nccl_api.h"

namespace teson::test_device {
namespace {

using cuda::NcclApi;
using ::testing::Each, ::testing::ElementsAre, ::testing::HasSubstr, ::testing::StartsWith;

std::string error_of(const std::function<void()>& call) {
  try {
    call();
  } catch (const c10::Error& error) {
    return error.msg();
  }
  return "";
}

at::Tensor ramp(std::int64_t count, c10::Device device = c10::kPrivateUse1) {
  return at::arange(count, at::device(device).dtype(at::kFloat));
}

class TestDevice : public ::testing::Test {
 protected:
  static void SetUpTestSuite() { teson_open_device(); }
  void TearDown() override { backend_.synchronizeDevice(device_.index()); }

  c10::Device device_{c10::kPrivateUse1, 3};
  c10::DeviceGuard guard_{device_};
  c10::impl::VirtualGuardImpl backend_{c10::kPrivateUse1};
  c10::Event event_{c10::kPrivateUse1};
};

TEST_F(TestDevice, memory_is_protected_poisoned_and_counted) {
  reset_peak();
  at::Tensor tensor = at::empty({129}, device_);
  EXPECT_EQ(counters().peak_bytes, 1024);
  EXPECT_TRUE(tensor.isnan().all().item<bool>());
  EXPECT_DEATH(*static_cast<volatile float*>(tensor.data_ptr()) = 1, "");
  at::Tensor blob = at::from_blob(tensor.data_ptr<float>() + 1, {3}, tensor.options());
  at::mul_out(blob, ramp(3), ramp(3));
  EXPECT_EQ(tensor[3].item<float>(), 4);
  EXPECT_EQ(at::empty({0}, device_).set_(tensor)[3].item<float>(), 4);
  tensor.reset();
  EXPECT_THAT(error_of([&] { blob.zero_(); }), HasSubstr("not allocated"));
}

TEST_F(TestDevice, refuses_what_cuda_refuses) {
  const at::Tensor host = ramp(8, c10::kCPU), heads = ramp(8).view({1, 1, 1, 8});
  EXPECT_THAT(error_of([&] { heads.add(host); }), HasSubstr("same device"));
  EXPECT_EQ(heads.add(host[1]).device(), device_);
  EXPECT_THAT(
      error_of([&] { at::_scaled_dot_product_flash_attention_for_cpu(heads, heads, heads); }),
      HasSubstr("Could not run"));
}

TEST_F(TestDevice, square_roots_are_correctly_rounded) {
  const at::Tensor roots = ramp(2000).sqrt_().cpu();
  for (int i = 0; i < roots.numel(); ++i)
    ASSERT_EQ(roots.data_ptr<float>()[i], std::sqrt(static_cast<float>(i)));
}

TEST_F(TestDevice, a_dropped_wait_is_a_race_even_after_pruning) {
  const at::Tensor tensor = ramp(4).neg_(), other = ramp(4);
  for (int i = 0; i < 3000; ++i)
    other.neg_();
  event_.record(backend_.getStream(device_));
  const c10::StreamGuard side(backend_.getNewStream(device_));
  const auto wait_and_read = [&] {
    RECORD_USER_SCOPE("teson::all_gather");
    event_.block(side.current_stream());
    tensor.exp();
  };
  ::setenv("TESON_TEST_DEVICE_DROP_WAITS", "all_gather", 1);
  EXPECT_THAT(error_of(wait_and_read), ::testing::MatchesRegex("race: aten::exp .* aten::neg_ .*"));
  ::unsetenv("TESON_TEST_DEVICE_DROP_WAITS");
  EXPECT_EQ(error_of(wait_and_read), "");
}

TEST_F(TestDevice, reusing_a_block_of_another_stream_needs_record_stream) {
  const auto reuse = [&](bool records) {
    backend_.synchronizeDevice(device_.index());
    {
      const at::Tensor tensor = at::empty({4}, device_);
      const c10::StreamGuard side(backend_.getNewStream(device_));
      tensor.zero_();
      if (records) tensor.record_stream(side.current_stream());
    }
    return error_of([] { ramp(4); });
  };
  EXPECT_EQ(reuse(true), "");
  EXPECT_THAT(reuse(false), StartsWith("race: "));
}

TEST_F(TestDevice, only_copies_from_pinned_memory_are_asynchronous) {
  const at::Tensor tensor = ramp(4),
                   pinned = at::empty({4}, at::TensorOptions().pinned_memory(true));
  EXPECT_TRUE(pinned.is_pinned());
  EXPECT_EQ(counters().pinned_bytes, 16);
  {
    RECORD_USER_SCOPE("teson::pass");
    tensor.copy_(pinned, true);
    EXPECT_THAT(error_of([&] { tensor.copy_(pinned); }), StartsWith("sync: "));
    EXPECT_THAT(error_of([&] { tensor.copy_(ramp(4, c10::kCPU), true); }), StartsWith("sync: "));
    EXPECT_THAT(error_of([&] { tensor[0].item(); }), StartsWith("sync: "));
  }
  pinned.zero_();
  EXPECT_THAT(error_of([&] { tensor.cpu(); }), StartsWith("race: the host wrote"));
}

TEST_F(TestDevice, eager_backward_gives_the_cpu_gradient_and_may_not_synchronize) {
  const auto gradient = [](c10::Device device, bool synchronizes) {
    RECORD_USER_SCOPE("teson::pass");
    const at::Tensor table = ramp(32, device).sin().view({8, 4}).requires_grad_();
    if (synchronizes) table.register_hook([](const at::Tensor& value) { value.cpu(); });
    const at::Tensor tokens = ramp(6, device).to(at::kLong);
    const at::Tensor hidden = at::silu(at::layer_norm(at::embedding(table, tokens), {4}));
    at::cross_entropy_loss(hidden.matmul(table.t()), tokens).backward();
    return table.grad();
  };
  EXPECT_TRUE(gradient(device_, false).cpu().equal(gradient(c10::kCPU, false)));
  EXPECT_THAT(error_of([&] { gradient(device_, true); }), StartsWith("sync: "));
}

class TestNccl : public TestDevice {
 protected:
  void SetUp() override { ASSERT_NE(::mkdtemp(folder_.data()), nullptr); }
  ~TestNccl() override { std::filesystem::remove_all(folder_); }

  // Runs each rank in a process, and returns 0 or the signal that ended or stopped it.
  std::vector<int> run(int ranks, const char* faults, const std::function<void()>& body) {
    for (NcclApi::Id& id : ids_)
      nccl_.get_unique_id(&id);
    ranks_ = ranks;
    std::fflush(stdout);
    std::vector<int> children, outcomes;
    for (rank_ = 0; rank_ < ranks; ++rank_) {
      if (children.emplace_back(::fork()) != 0) continue;
      ::alarm(60);
      at::set_num_threads(1);
      ::setenv("TESON_TEST_DEVICE_FOLDER", folder_.c_str(), 1);
      ::setenv("TESON_TEST_DEVICE_FAULTS", faults, 1);
      guard_.set_index(rank_);
      EXPECT_NO_THROW(body());
      std::fflush(stdout);
      ::_exit(HasFailure() ? 1 : 0);
    }
    for (const int child : children) {
      int status = -1;
      if (child > 0) ::waitpid(child, &status, WUNTRACED);
      outcomes.push_back(WIFSTOPPED(status) ? WSTOPSIG(status) : status);
      if (WIFSTOPPED(status) && ::kill(child, SIGKILL) == 0) ::waitpid(child, nullptr, 0);
    }
    return outcomes;
  }

  std::string finish(int result, int polls_max = 30'000) const {
    while (result == NcclApi::in_progress && polls_max-- > 0)
      nccl_.comm_get_async_error(comm_, &result);
    return result == NcclApi::success ? "" : nccl_.get_error_string(result);
  }

  std::string connect(int epoch = 0) {
    NcclApi::Config config;
    return finish(nccl_.comm_init_rank_config(&comm_, ranks_, ids_.at(epoch), rank_, &config));
  }

  // Gathers a ramp, with two messages for each peer.
  int all_gather(std::int64_t count = 4) {
    RECORD_USER_SCOPE("teson::all_gather");
    expected_ = ramp(ranks_ * 2 * count).view({ranks_, 2, count});
    gathered_ = expected_.new_empty(expected_.sizes());
    const std::size_t bytes = count * sizeof(float);
    nccl_.group_start();
    for (int peer = 0; peer < ranks_; ++peer) {
      for (const int half : {0, 1}) {
        nccl_.send(expected_[rank_][half].data_ptr(), bytes, NcclApi::uint8, peer, comm_, nullptr);
        nccl_.recv(gathered_[peer][half].data_ptr(), bytes, NcclApi::uint8, peer, comm_, nullptr);
      }
    }
    return nccl_.group_end();
  }

  bool has_garbage() const {
    return !gathered_.equal(expected_) && gathered_.isfinite().all().item<bool>();
  }

  NcclApi nccl_ = NcclApi::load().value();
  std::string folder_ = ::testing::TempDir() + "teson-test-device-" + std::string(6, 'X');
  std::array<NcclApi::Id, 2> ids_;
  int rank_ = 0, ranks_ = 0;
  void* comm_ = nullptr;
  at::Tensor expected_, gathered_;
};

TEST_F(TestNccl, eight_ranks_gather_and_reconnect_after_an_abort) {
  const auto outcomes = run(8, "", [&] {
    for (const int epoch : {0, 1}) {
      ASSERT_EQ(connect(epoch), "");
      for (const int count : {1, 0, 70'000}) {
        ASSERT_EQ(finish(all_gather(count)), "");
        EXPECT_TRUE(gathered_.equal(expected_));
      }
      nccl_.comm_abort(comm_);
    }
    std::string json;
    std::getline(std::ifstream(c10::str(folder_, "/", ::getpid(), ".json")), json);
    EXPECT_THAT(json, HasSubstr(R"("groups": {"all_gather": 6})"));
  });
  EXPECT_THAT(outcomes, Each(0));
}

TEST_F(TestNccl, refuses_duplicate_devices_and_unequal_sizes) {
  const auto outcomes = run(2, "", [&] {
    guard_.set_index(0);
    EXPECT_THAT(connect(), StartsWith("Duplicate GPU"));
    guard_.set_index(rank_);
    ASSERT_EQ(connect(1), "");
    EXPECT_THAT(finish(all_gather(1 + rank_)), StartsWith("size mismatch"));
  });
  EXPECT_THAT(outcomes, Each(0));
}

TEST_F(TestNccl, a_group_in_progress_is_not_queued_yet) {
  const auto outcomes = run(1, "", [&] {
    ASSERT_EQ(connect(), "");
    const int result = all_gather();
    EXPECT_THAT(finish(nccl_.send(nullptr, 0, NcclApi::uint8, 0, comm_, nullptr)),
                HasSubstr("communicator in progress"));
    event_.record(backend_.getStream(gathered_.device()));
    const c10::StreamGuard side(backend_.getStreamFromGlobalPool(gathered_.device()));
    event_.block(side.current_stream());
    gathered_.exp();
    EXPECT_THAT(finish(result), StartsWith("race: ncclRecv"));
  });
  EXPECT_THAT(outcomes, Each(0));
}

TEST_F(TestNccl, a_dead_peer_stalls_the_stream_until_the_abort) {
  const auto outcomes = run(3, "kill:all_gather:2:1", [&] {
    ASSERT_EQ(connect(), "");
    for (int i = 0; i < 3; ++i)
      ASSERT_EQ(finish(all_gather()), "");
    event_.record(backend_.getStream(gathered_.device()));
    EXPECT_FALSE(event_.query());
    EXPECT_THAT(error_of([&] { gathered_.cpu(); }), StartsWith("hang: "));
    nccl_.comm_abort(comm_);
    EXPECT_TRUE(event_.query());
    EXPECT_TRUE(has_garbage());
  });
  EXPECT_THAT(outcomes, ElementsAre(0, SIGKILL, 0));
}

TEST_F(TestNccl, a_group_with_a_frozen_peer_can_be_aborted) {
  const auto outcomes = run(2, "freeze:all_gather:1:1", [&] {
    ASSERT_EQ(connect(), "");
    EXPECT_THAT(finish(all_gather(70'000), 20), HasSubstr("in progress"));
    EXPECT_EQ(finish(nccl_.comm_abort(comm_)), "");
  });
  EXPECT_THAT(outcomes, ElementsAre(0, SIGSTOP));
}

TEST_F(TestNccl, aborted_peers_deliver_garbage_successfully) {
  const auto outcomes =
      run(3, "error:all_gather:1:1,garbage:all_gather:1:2,hang_abort:connect:1:2", [&] {
        ASSERT_EQ(connect(), "");
        for (int i = 0; i < 2; ++i) {
          EXPECT_EQ(finish(all_gather(70'000)), rank_ == 1 ? "unhandled system error" : "");
          EXPECT_TRUE(rank_ != 0 || has_garbage());
        }
        nccl_.comm_abort(comm_);
      });
  EXPECT_THAT(outcomes, ElementsAre(0, 0, SIGKILL));
}

}  // namespace
}  // namespace teson::test_device
