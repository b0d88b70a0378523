#pragma once

#include <string>

namespace teson::test_device {

/// The part of a fault that the communicator carries out.
enum class Fault { none, error, garbage, stall };

/// Fires the matching entries of TESON_TEST_DEVICE_FAULTS, a comma-separated list of
/// ACTION:SCOPE:NUMBER:RANK. NUMBER counts this process's groups in the scope from 1; for
/// "connect" it counts initializations. RANK is the rank in the call's communicator. Entry i (from
/// 0) fires once over all processes, in the one that creates TESON_TEST_DEVICE_FOLDER/fired-i.
///
///     kill        SIGKILL before any data moves
///     freeze      SIGSTOP
///     error       an asynchronous ncclSystemError
///     garbage     peers complete with garbage while this rank stalls; SIGKILL follows in 1 s
///     stall       no data moves any more, and nobody dies or sees an error
///     hang_abort  ncclCommAbort never returns from now on
///     slow        every later initialization and abort takes 7 s
Fault inject_faults(const std::string& scope, int number, int rank);

/// Never returns once `hang_abort` has fired.
void inject_abort_hang();

}  // namespace teson::test_device
