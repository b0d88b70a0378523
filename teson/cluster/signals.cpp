#include "teson/cluster/signals.h"

#include <csignal>
#include <utility>

#include <pthread.h>

#include "teson/job/run_signals.h"

namespace teson::cluster {
namespace {

sigset_t own_signals() {
  sigset_t signals;
  sigemptyset(&signals);
  for (const int signal : job::run_signals)
    sigaddset(&signals, signal);
  // Where it is ignored (nohup), it stays so.
  struct sigaction hangup{};
  if (sigaction(SIGHUP, nullptr, &hangup) == 0 && hangup.sa_handler == SIG_IGN)
    sigdelset(&signals, SIGHUP);
  return signals;
}

}  // namespace

Signals::Signals(std::function<void(int)> taken, bool takes_quit) {
  sigset_t signals = own_signals();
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

}  // namespace teson::cluster
