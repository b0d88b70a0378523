#pragma once

// What a process needs to join the mesh it is started for.

#include <cstdint>
#include <string>
#include <string_view>

#include "teson/actor/internal/wire.h"
#include "teson/base/error.h"

namespace teson::actor::detail {

/// The name of the environment variable by which a process learns whose child it is.
inline constexpr const char* proc_variable = "TESON_PROC";

/// How to reach the owner, and what it is to know of its place. Good for one process.
struct ProcTicket {
  std::int64_t socket = -1;  ///< inherited and connected to the owner; -1: there is none
  std::string address;       ///< else: where the owner listens
  std::string secret;        ///< of the handshake there
  std::string token;         ///< of this process
  Welcome welcome;
  bool needs_certificates = false;
};

/// What a parent passes to its child.
struct Inheritance {
  std::int64_t parent = 0;        ///< its process, whose end is the child's own
  std::int64_t death_signal = 0;  ///< that the kernel sends when the parent dies; 0: none
  ProcTicket ticket;
};

/// "parent:death signal:ticket": one word. It holds secrets.
std::string to_text(const Inheritance& inheritance);
/// `invalid` for any other text, which is not shown.
Result<Inheritance> read_inheritance(std::string_view text);

}  // namespace teson::actor::detail
