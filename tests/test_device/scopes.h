#pragma once

#include <string>

namespace teson::test_device {

/// Starts tracking the RECORD_USER_SCOPEs whose names begin with "teson::". NVTX's ranges
/// (cuda::NamedRange) count as scopes too.
void watch_scopes();

/// Returns this thread's innermost scope without the prefix, or "none".
std::string innermost_scope();

/// Whether this thread is inside "teson::pass", or runs autograd while another thread is.
bool is_in_pass();

}  // namespace teson::test_device
