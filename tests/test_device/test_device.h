#pragma once

#include <cstddef>
#include <map>
#include <string>

/// Registers "test", a PrivateUse1 backend that enforces a GPU's rules on the CPU. It is
/// idempotent. Call it before the first backward pass, when autograd counts the devices.
///
/// Operators run at once with CPU kernels, but the host cannot dereference device addresses, and
/// accesses that no event orders throw a c10::Error that starts with "race: ". A process has
/// memory on one device index at a time. The library also exports the functions of `cuda::Runtime`
/// and `cuda::NcclApi`, and those of NVRTC and of the CUDA driver that fused kernels need.
///
/// These variables have the prefix TESON_TEST_DEVICE_ and are read at each use. SCOPE is the
/// innermost RECORD_USER_SCOPE or NVTX range named "teson::SCOPE".
///
///     COUNT=8           the number of devices
///     ALLOW_SYNC=1      permits host synchronization inside "teson::pass"
///     DROP_WAITS=SCOPE  makes streams ignore the events they should wait for in that scope
///     ATOMIC_ATTENTION=1  makes attention's backward pass nondeterministic
///     FOLDER=PATH       keeps `Counters` in PATH/PID.json
///     FAULTS=…          injects faults into NCCL calls (faults.h)
///     BLOCKS=4,0.5      makes connections block for so many seconds, as in RCCL (faults.h)
///     NCCL_VERSION=22907  what NCCL reports as its version
///     MISCOMPILE=A|B    replaces A by B in the source of every fused kernel
extern "C" void teson_open_device();

namespace teson::test_device {

struct Counters {
  int device_index = -1;       ///< of the latest allocation
  std::size_t live_bytes = 0;  ///< with each allocation rounded up to 512
  std::size_t peak_bytes = 0;
  std::size_t pinned_bytes = 0;
  std::size_t pinned_peak_bytes = 0;
  std::size_t nccl_bytes = 0;  ///< its buffers, which are not among live_bytes
  std::size_t nccl_peak_bytes = 0;
  /// NCCL groups by scope, such as "all_gather". Those inside "teson::pass" also count as
  /// "all_gather in pass", and those with NCCL's own all-gather as "ncclAllGather".
  std::map<std::string, int> groups;
  /// Of the kernels compiled at run time. Bytes count once per launch if read, and once if written.
  std::size_t fused_launches = 0, fused_bytes = 0;
};

Counters counters();

/// Lowers both peaks to what is allocated now.
void reset_peak();

}  // namespace teson::test_device
