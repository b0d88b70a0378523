#pragma once

#include <optional>
#include <string>

#include "teson/quorum/protocol.h"

namespace teson::quorum {

/// Why a lighthouse of `job` must refuse this process, whoever else is there.
std::optional<Refused> check_hello(const MemberHello& hello, const std::string& job);

/// Why this process cannot train together with `reference`.
std::optional<Refused> check_same_plan(const MemberHello& hello, const MemberHello& reference);

}  // namespace teson::quorum
