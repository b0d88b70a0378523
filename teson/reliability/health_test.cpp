#include "teson/reliability/health.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/test_folder.h"

namespace teson::reliability {
namespace {

using testing::StartsWith;

// Lines as they are in kernel logs, and what follows from them.
struct Line {
  const char* message;
  const char* advice;  ///< nothing: no reason to do anything
  bool is_sick = true;
};

TEST(Health, of_a_machine_is_in_the_kernels_log) {
  const Line lines[] = {
      {"NVRM: Xid (PCI:0000:3b:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the "
       "bus.",
       "the GPU is gone: start the machine anew"},
      {"NVRM: Xid (0000:03:00): 119, pid=1523, Timeout after 6s of waiting for RPC response from "
       "GSP",
       "reset the GPU"},
      {"NVRM: Xid (PCI:0000:c1:00): 74, pid='<unknown>', NVLink: fatal error detected on link 2",
       "a link between GPUs is faulty"},
      {"NVRM: Xid (PCI:0000:01:00): 154, GPU recovery action changed from 0x0 (None) to 0x1 (GPU "
       "Reset Required)",
       "the driver asks for a GPU reset"},
      {"NVRM: Xid (PCI:0000:01:00): 154, GPU recovery action changed from 0x1 (GPU Reset Required) "
       "to 0x0 (None)",
       nullptr},
      {"NVRM: Xid (PCI:0018:01:00): 149, NETIR_INT  Fatal   XC0 i0 Link -1", "a link between GPUs"},
      {"NVRM: Xid (PCI:0000:04:00): 145, RLW_REMAP Nonfatal XC0 i0 Link 00 (0x00000004)", nullptr},
      {"NVRM: The NVIDIA GPU 0000:b3:00.0\\x0aNVRM: (PCI ID: 10de:26b5) installed in this system "
       "has\\x0aNVRM: fallen off the bus and is not responding to commands.",
       "a GPU is gone"},
      {"amdgpu 0000:7c:00.0: ASIC reset failed with error, -62 for drm dev, 0000:7c:00.0",
       "the reset of an AMD GPU failed"},
      {"amdgpu 0000:7c:00.0: GPU Recovery Failed: -62", "the reset of an AMD GPU failed"},
      {"amdgpu 0000:04:00.0: amdgpu: ring comp_1.1.0 timeout, signaled seq=69, emitted seq=72",
       "an AMD GPU hung", false},
      {"amdgpu 0000:03:00.0: amdgpu: GPU reset begin!", "an AMD GPU was reset", false},
      {"amdgpu 0000:03:00.0: amdgpu: GPU reset end with ret = -62",
       "the reset of an AMD GPU failed"},
      {"amdgpu 0000:36:00.0: Ring gfx_0.0.0 reset succeeded", nullptr},
      // The program's own fault.
      {"NVRM: Xid (PCI:0000:c1:00): 13, pid=4711, Graphics SM Warp Exception", nullptr},
      {"NVRM: Xid (PCI:0000:c1:00): 43, pid=4711, Ch 00000008", nullptr},
      {"Out of memory: Killed process 4711 (teson-worker) total-vm:9000000kB", "memory ran out",
       false},
      {"Memory cgroup out of memory: Killed process 4711 (teson-worker)", "a limit of memory",
       false},
      {"EDAC MC0: 1 CE memory read error on CPU_SrcID#0_Ha#0_Chan#0_DIMM#0", nullptr},
      {"mce: Uncorrected hardware memory error in user-access at 3f0a45040", "memory is faulty"},
      {"amdgpu 0000:c3:00.0: amdgpu: 2 uncorrectable hardware errors detected in umc block",
       "a GPU is faulty"},
      {"amdgpu 0000:c3:00.0: amdgpu: 2 correctable hardware errors detected in umc block", nullptr},
      {"amdgpu 0000:68:00.0: {1}uncorrectable hardware error(ERREVENT_ATHUB_INTERRUPT) detected!",
       "a GPU is faulty"},
      {"amdgpu 0000:9e:00.0: {1}[Hardware Error]: Accelerator Check Architecture events logged",
       nullptr},
      {"amdgpu 0000:08:00.0: device lost from bus!", "a GPU is gone"},
      {"blk_update_request: I/O error, dev sda, sector 2048 op 0x0:(READ)", "a disk is faulty"},
      {"EXT4-fs (sda1): Remounting filesystem read-only", "a file system is damaged"},
      {"INFO: task teson-worker:4711 blocked for more than 120 seconds.", "a disk or a file server",
       false},
      {"eth0: renamed from veth1", nullptr},
      {"NVRM: Xid (", nullptr},
  };
  for (const Line& line : lines) {
    const auto finding = judge_kernel_message(line.message);
    ASSERT_EQ(finding.has_value(), line.advice != nullptr) << line.message;
    if (!finding) continue;
    EXPECT_THAT(finding->text, StartsWith(line.advice));
    EXPECT_EQ(finding->is_sick, line.is_sick) << line.message;
  }
}

TEST(Health, needs_a_disk_that_can_be_written_to) {
  const auto is_about = [](const char* folder) {
    return [folder](const Finding& finding) {
      return finding.is_sick && finding.text.find(folder) != std::string::npos;
    };
  };
  const auto gone = Examination("/nowhere/at/all", Duration::zero()).look();
  EXPECT_TRUE(std::any_of(gone.begin(), gone.end(), is_about("'/nowhere/at/all' cannot be read")));
  const auto fixed = Examination("/proc", Duration::zero()).look();
  EXPECT_TRUE(std::any_of(fixed.begin(), fixed.end(), is_about("'/proc'")));
}

}  // namespace
}  // namespace teson::reliability
