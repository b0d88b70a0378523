#include "teson/controller/session/signals.h"

#include <csignal>
#include <utility>

#include <pthread.h>

#include "teson/job/run_signals.h"

namespace teson::controller {

Signals::Signals(std::function<void(int)> taken, bool takes_quit) {
  sigset_t signals = job::heeded_signals();
  if (takes_quit) sigaddset(&signals, SIGQUIT);
  pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  thread_ = std::thread([this, signals, taken = std::move(taken)] {
    int signal = 0;
    while (sigwait(&signals, &signal) == 0 && !ending_)
      taken(signal);
  });
}

Signals::~Signals() {
  ending_ = true;
  pthread_kill(thread_.native_handle(), SIGTERM);
  thread_.join();
}

}  // namespace teson::controller
