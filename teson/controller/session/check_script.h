#pragma once

#include "teson/controller/session/session.h"

namespace teson::controller {

/// `teson launch --check`: runs a script's first steps on one worker, and again on all with a
/// restart halfway and, with several replicas, a live rejoin. `invalid` if the results differ, or
/// if plain Python's do. It leaves the run's own folder alone. Workers find TESON_CHECK set, and
/// shorten the first epoch.
Result<hosts::ExitStatus> check_script(const job::Config& config, SessionOptions options);

}  // namespace teson::controller
