#include "teson/controller/control/bucket_probes.h"

#include "teson/base/url.h"

namespace teson::controller {

void BucketProbes::on_listening(const job::ListeningReport& report) {
  const std::string& url = parts_.context.config.checkpoint.dir;
  const std::string host = workers_.host(report.replica, report.shard);
  if (!is_url(url) || workers_.hosts() == nullptr || calls_.contains(host)) return;
  if (!actors_) actors_ = workers_.mesh().spawn<job::Diagnostics>("bucket");
  const auto worker = actors_->at(report.replica * parts_.groups.shards() + report.shard)
                          .within(parts_.context.timeouts().quorum.long_wait());
  calls_.emplace(host, worker.call_one<&job::Diagnostics::probe_bucket>(url));
}

void BucketProbes::tick() {
  for (auto& [host, call] : calls_) {
    const Result<void> result = call.done() ? call.wait() : Result<void>();
    if (result) continue;
    // Its worker has died, so the host's next one tries.
    if (result.error().kind != ErrorKind::failed) return (void)calls_.extract(host);
    const std::string text = "host '" + host + "' cannot use the bucket: " + result.error().message;
    if (!parts_.context.first_commit)
      return parts_.stops.end_at_once({.reason = text, .users_mistake = true});
    parts_.context.journal.warning_about(host, job::Topic::checkpoint_failed, text);
  }
}

}  // namespace teson::controller
