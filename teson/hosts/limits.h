#pragma once

#include <cstddef>
#include <string>
#include <string_view>

#include "teson/base/error.h"

namespace teson::hosts {

/// Lets this process and those it starts open as many files, and lock as much memory, as the system
/// allows them: shells and service managers often begin with less.
void raise_limits();

/// A warning if too little memory may be locked for RDMA, or else an empty string.
std::string locked_memory_warning();

/// `overloaded`, with the number needed, if a process of a run may not open as many files as it
/// will. `token_shards`: of the corpus, 0 if not known yet.
Result<void> check_open_files(int workers, std::size_t token_shards);

/// What to add to an error that a limit of memory may be behind; empty where there is none.
std::string memory_limit_advice(std::string_view separator = ". ");

}  // namespace teson::hosts
