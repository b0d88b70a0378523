#pragma once

namespace teson::job {

/// The contents of a RunLock's file that a takeover has replaced. It tells RunLock::take to ignore
/// the lock on the folder, which cannot be replaced, and which a frozen holder still has.
inline constexpr const char* broken_lock_text = "taken over\n";

}  // namespace teson::job
