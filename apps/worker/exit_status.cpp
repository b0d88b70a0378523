#include "apps/worker/exit_status.h"

#include "teson/console/output.h"

namespace teson::apps {

int exit_status(Result<void> done) {
  if (done) done = console::finish_output();
  if (done) return 0;
  console::tell_message(done.error().message);
  return done.error().kind == ErrorKind::invalid ? 2 : 1;
}

}  // namespace teson::apps
