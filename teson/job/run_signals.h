#pragma once

#include <csignal>

namespace teson::job {

/// The signals by which people, terminals and schedulers speak to a run. Many send them to each of
/// its processes; the controller alone acts on them.
inline constexpr int run_signals[] = {SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2};

/// The same as a set, but without SIGHUP if that is ignored, as under nohup.
inline sigset_t heeded_signals() {
  sigset_t signals;
  sigemptyset(&signals);
  for (const int signal : run_signals)
    sigaddset(&signals, signal);
  struct sigaction hangup{};
  if (sigaction(SIGHUP, nullptr, &hangup) == 0 && hangup.sa_handler == SIG_IGN)
    sigdelset(&signals, SIGHUP);
  return signals;
}

/// For every other process of a run, which ends with its controller: from here on these signals do
/// nothing to it.
inline void leave_signals_to_controller() {
  for (const int signal : run_signals)
    std::signal(signal, SIG_IGN);
}

}  // namespace teson::job
