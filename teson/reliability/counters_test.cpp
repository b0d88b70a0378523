#include "teson/reliability/counters.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_folder.h"
#include "teson/reliability/network_counters.h"

namespace teson::reliability {
namespace {

using testing::ElementsAre;
using testing::Field;
using testing::IsEmpty;
using testing::Pair;
using testing::StartsWith;

auto sick(const char* advice) {
  return AllOf(Field(&Finding::is_sick, true), Field(&Finding::text, StartsWith(advice)));
}
auto note(const char* advice) {
  return AllOf(Field(&Finding::is_sick, false), Field(&Finding::text, StartsWith(advice)));
}

// Lines as nvidia-smi prints them; what one says is from its --help-query-gpu.
TEST(Counters, of_nvidias_driver_say_which_gpu_is_faulty_or_slowed_down) {
  // An H100, and a GeForce that counts no errors.
  EXPECT_THAT(judge_nvidia_answer("00000000:00:09.0, 0, Not Active, Not Active\n"
                                  "00000000:01:00.0, [N/A], Not Active, Not Active")
                  .findings,
              IsEmpty());
  const auto findings = judge_nvidia_answer(
                            "00000000:1A:00.0, 0, Not Active, Active\n"
                            "00000000:3B:00.0, 2, Not Active, Not Active\n"
                            "00000000:86:00.0, 0, Active, Not Active\n")
                            .findings;
  EXPECT_THAT(findings,
              ElementsAre(note("a GPU gets too little power"),
                          sick("a GPU's memory is faulty: reset it"), note("a GPU is too hot")));
  EXPECT_THAT(findings[1].text, testing::HasSubstr("00000000:3B:00.0"));
}

TEST(Counters, are_not_there_where_there_is_no_gpu_and_a_lost_one_is_told) {
  EXPECT_THAT(judge_nvidia_answer("start 'nvidia-smi': No such file or directory").findings,
              IsEmpty());
  EXPECT_THAT(judge_nvidia_answer("No devices were found").findings, IsEmpty());
  EXPECT_THAT(judge_nvidia_answer("Unable to determine the device handle for GPU 0000:86:00.0: GPU "
                                  "is lost.  Reboot the system to recover this GPU")
                  .findings,
              ElementsAre(sick("a GPU is gone: start the machine anew")));
}

// These lines are from public bug reports.
TEST(Counters, nvidia_smi_reports_a_dead_gpu_in_several_ways) {
  const std::string healthy = "00000000:18:00.0, 0, Not Active, Not Active, P0\n";
  const std::pair<const char*, const char*> cases[] = {
      {"Unable to determine the device handle for GPU0000:2A:00.0: Unknown Error", "a GPU is gone"},
      {"00000000:2A:00.0, [N/A], [N/A], [N/A], [GPU requires reset]", "a GPU needs a reset"},
      {"Failed to initialize NVML: Driver/library version mismatch", "the NVIDIA driver was upgr"},
      {"Failed to initialize NVML: Unknown Error", "the NVIDIA driver cannot reach a GPU"}};
  for (const auto& [line, advice] : cases) {
    const GpuSurvey survey = judge_nvidia_answer(healthy + line);
    EXPECT_THAT(survey.findings, ElementsAre(sick(advice))) << line;
    EXPECT_EQ(survey.gpus, 1) << line;
  }
  EXPECT_THAT(judge_nvidia_answer("00000000:18:00.0, 0, Not Active, Active, P0").findings,
              ElementsAre(note("a GPU gets too little power")));
}

TEST(Counters, amd_smi_reports_uncorrectable_errors_in_both_of_its_formats) {
  const std::string list = R"([
      {"gpu": 0, "ecc": {"total_correctable_count": 12, "total_uncorrectable_count": 0}},
      {"gpu": 1, "ecc": {"total_correctable_count": 0, "total_uncorrectable_count": 2}},
      {"gpu": 2, "ecc": {"total_correctable_count": "N/A", "total_uncorrectable_count": "N/A"}},
      {"gpu": 3, "ecc": "N/A"}])";
  for (const std::string& answer : {list, R"({"gpu_data": )" + list + "}"}) {
    const GpuSurvey survey = judge_amd_answer(answer);
    EXPECT_EQ(survey.gpus, 4);
    ASSERT_THAT(survey.findings, ElementsAre(sick("a GPU has uncorrectable ECC errors")));
    EXPECT_THAT(survey.findings[0].text, testing::EndsWith("(GPU 1)"));
  }
  EXPECT_EQ(judge_amd_answer("ERROR:root:Unable to detect any GPU devices").gpus, 0);
}

// The kernel's drivers/gpu/drm/amd/amdgpu/amdgpu_ras.c writes "ue", "ce" and for memory "de".
TEST(Counters, of_amds_driver_tell_errors_that_could_not_be_corrected) {
  EXPECT_EQ(uncorrected_errors("ue: 0\nce: 12\n"), 0);
  EXPECT_EQ(uncorrected_errors("ue: 3\nce: 12\nde: 0\n"), 3);
  EXPECT_EQ(uncorrected_errors(""), 0);
}

TEST(Counters, of_an_interface_tell_a_bad_cable) {
  EXPECT_FALSE(judge_interface("lo", {65417, 0}));
  EXPECT_THAT(judge_interface("eth0", {20'000'000, 2100}).value(), sick("a cable or a port"));
  // One of 10,000, and a few from when the cable was plugged in.
  EXPECT_FALSE(judge_interface("eth0", {21'000'000, 2100}));
  EXPECT_FALSE(judge_interface("eth0", {5000, 999}));
}

TEST(Counters, of_the_network_may_begin_anew_with_a_run) {
  const TestFolder folder;
  const auto count = [&](const char* whole, const char* damaged) {
    folder.write("eth0/statistics/rx_packets", whole);
    folder.write("eth0/statistics/rx_crc_errors", damaged);
  };
  NetworkCounters counters(folder.path());
  count("20000000\n", "9000000\n");
  EXPECT_THAT(counters.look(), ElementsAre(sick("a cable or a port")));
  counters.begin_anew();
  EXPECT_THAT(counters.look(), IsEmpty());
  count("30000000\n", "9000900\n");
  EXPECT_THAT(counters.look(), IsEmpty()) << "900 of 10 million";
  count("30000000\n", "9002000\n");
  EXPECT_THAT(counters.look(), ElementsAre(sick("a cable or a port")));
  // Its driver was loaded again.
  count("1000000\n", "3000\n");
  EXPECT_THAT(counters.look(), ElementsAre(sick("a cable or a port")));
}

}  // namespace
}  // namespace teson::reliability
