#include "teson/job/resources.h"

#include <string>

#include <gtest/gtest.h>

#include "teson/base/test_folder.h"

namespace teson::job {
namespace {

// Eight cores with two hyperthreads each, numbered as on x86: n and n + 8.
void write_cpus(const TestFolder& root, const std::string& allowed) {
  root.write("proc/self/status",
             "Name:\tteson\nCpus_allowed:\tffff\nCpus_allowed_list:\t" + allowed + "\nMems:\t1\n");
  for (int cpu = 0; cpu < 16; ++cpu) {
    root.write(
        "sys/devices/system/cpu/cpu" + std::to_string(cpu) + "/topology/thread_siblings_list",
        std::to_string(cpu % 8) + "," + std::to_string(cpu % 8 + 8) + "\n");
  }
}

TEST(Resources, cores_are_the_physical_ones_in_the_affinity) {
  const TestFolder root;
  for (const auto& [allowed, cores] :
       {std::pair("0-15", 8), std::pair("3", 1), std::pair("0-1,5,8-10", 4)}) {
    write_cpus(root, allowed);
    EXPECT_EQ(usable_cores(root.path()), cores) << allowed;
  }
}

TEST(Resources, the_tightest_cgroup_v2_limit_holds) {
  const TestFolder root;
  write_cpus(root, "0-15");
  root.write("proc/self/cgroup", "0::/pods/job\n");
  root.write("sys/fs/cgroup/pods/job/cpu.max", "max 100000\n");
  root.write("sys/fs/cgroup/pods/job/memory.max", "max\n");
  EXPECT_EQ(usable_cores(root.path()), 8);
  root.write("sys/fs/cgroup/pods/cpu.max", "350000 100000\n");
  root.write("sys/fs/cgroup/pods/memory.max", "5000000\n");
  EXPECT_EQ(usable_cores(root.path()), 3);
  EXPECT_EQ(usable_memory(root.path()), 5'000'000);
  root.write("sys/fs/cgroup/pods/job/cpu.max", "50000 100000\n");
  EXPECT_EQ(usable_cores(root.path()), 1);
}

TEST(Resources, a_container_under_cgroup_v1_sees_its_limits_at_the_top) {
  const TestFolder root;
  write_cpus(root, "0-15");
  root.write("proc/self/cgroup", "5:cpuset:/\n4:memory:/docker/a\n2:cpu,cpuacct:/docker/a\n0::/\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n");
  root.write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1\n");
  EXPECT_EQ(usable_cores(root.path()), 8);
  root.write("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "200000\n");
  root.write("sys/fs/cgroup/memory/memory.limit_in_bytes", "7000000\n");
  EXPECT_EQ(usable_cores(root.path()), 2);
  EXPECT_EQ(usable_memory(root.path()), 7'000'000);
}

}  // namespace
}  // namespace teson::job
