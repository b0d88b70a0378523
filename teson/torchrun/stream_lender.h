#pragma once

#include "teson/base/fd.h"
#include "teson/base/thread.h"

namespace teson::torchrun {

/// Hands this process's standard input, output and error to the nodes on its host, which are its
/// descendants but do not inherit the streams. So ranks read the launcher's input, as under
/// torchrun.
///
/// The constructor sets TESON_STREAMS to the name of an abstract socket, on which each client of
/// the same user gets the three descriptors (python/teson/torchrun/node/launcher.py). Construct the
/// object before any thread is started.
class StreamLender {
 public:
  StreamLender();
  ~StreamLender();

 private:
  void serve() const;

  Fd listener_;
  Thread thread_;
};

}  // namespace teson::torchrun
