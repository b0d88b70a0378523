#pragma once

namespace teson::checkpoint {

/// In Meta::counters of about one checkpoint an hour. Store::remove_old keeps the newest two, so
/// that a rewind finds an old one however often the run saves.
inline constexpr const char* hourly_counter = "hourly";

}  // namespace teson::checkpoint
