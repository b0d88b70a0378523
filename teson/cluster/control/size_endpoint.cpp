#include "teson/cluster/control/size_endpoint.h"

#include <chrono>
#include <future>
#include <memory>
#include <utility>

#include <poll.h>

namespace teson::cluster {
namespace {

// The queue's thread may be waiting for this one to end, so it is never waited for alone.
template <typename T>
Result<T> run_on(EventQueue& queue, const std::function<Result<T>(const SizeRequest&)>& function,
                 const SizeRequest& request, int cancel_fd) {
  const auto promise = std::make_shared<std::promise<Result<T>>>();
  auto future = promise->get_future();
  queue.post([=] { promise->set_value(function(request)); });
  while (future.wait_for(std::chrono::milliseconds(50)) != std::future_status::ready) {
    if (pollfd cancel{cancel_fd, POLLIN, 0}; ::poll(&cancel, 1, 0) > 0)
      return fail(ErrorKind::aborted, "the job is ending");
  }
  return future.get();
}

}  // namespace

std::optional<Result<std::string>> SizeEndpoint::operator()(std::string_view line,
                                                            int cancel_fd) const {
  const auto parsed = parse_size_request(line);
  if (!parsed) return std::nullopt;
  return size_response(parsed->and_then([&](const SizeRequest& request) -> Result<JobSize> {
    if (check && request.what != SizeRequest::What::size) {
      TESON_TRY(const SizeChange change, run_on(queue, preview, request, cancel_fd));
      if (change.to != change.from) TESON_TRY_VOID(check(change));
    }
    return run_on(queue, resize, request, cancel_fd);
  }));
}

}  // namespace teson::cluster
