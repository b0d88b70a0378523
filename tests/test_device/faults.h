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

/// Whether TESON_TEST_DEVICE_BLOCKS is set, to a comma-separated list of seconds. As in RCCL 2.27,
/// initializations then ignore `blocking = 0`. Each takes the next time of the list, or the last
/// one, and then waits without limit for all ranks. Groups in the scope "connect" block too, and so
/// does the process's first ncclGetUniqueId, for the first time of the list.
bool connections_block();

/// Takes the time of this process's initialization with that number, from 1.
void inject_connect_delay(int number);

/// Never returns once `hang_abort` has fired.
void inject_abort_hang();

}  // namespace teson::test_device
