#include "teson/controller/control/checkpoint_requests.h"

namespace teson::controller {

void CheckpointRequests::ended(const job::CheckpointReport& report) {
  // The end of the write that was in the way will be reported too.
  if (report.is_deferred) return;
  std::erase_if(waiting_, [&report](const Request& request) {
    if (report.step <= request.step) return false;
    if (report.written) {
      request.reply(report.text);
    } else {
      request.reply(fail(ErrorKind::failed, "the checkpoint of step {} was not written: {}",
                         report.step, report.text));
    }
    return true;
  });
}

}  // namespace teson::controller
