#pragma once

#include "teson/base/error.h"
#include "teson/controller/control/session_options.h"
#include "teson/hosts/programs.h"
#include "teson/job/config.h"

namespace teson::controller {

/// One session of a run on this machine or others, as `teson train` is one: prepares the corpus,
/// goes on from the newest checkpoint or begins, and trains until the run ends or a signal ends the
/// session. People hear on standard error how it goes, and on standard output what came of it.
/// Signals of a run (job/run_signals.h) are taken meanwhile: call it before any thread is started.
/// `done`, also when `time` is over, or `interrupted`; an error, of kind `invalid` where it is the
/// user's mistake.
Result<hosts::ExitStatus> run_session(const job::Config& config, const SessionOptions& given);

}  // namespace teson::controller
