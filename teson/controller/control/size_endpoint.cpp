#include "teson/controller/control/size_endpoint.h"

#include <chrono>
#include <future>
#include <memory>
#include <utility>

#include <nlohmann/json.hpp>
#include <poll.h>

#include "teson/base/json.h"

namespace teson::controller {
namespace {

// The queue's thread may be waiting for this one to end, so it is never waited for alone.
template <typename T>
Result<T> await_reply(hosts::EventQueue& queue, int cancel_fd, const auto& ask) {
  const auto promise = std::make_shared<std::promise<Result<T>>>();
  auto future = promise->get_future();
  queue.post([=] { ask([=](const Result<T>& reply) { promise->set_value(reply); }); });
  while (future.wait_for(std::chrono::milliseconds(50)) != std::future_status::ready) {
    if (pollfd cancel{cancel_fd, POLLIN, 0}; ::poll(&cancel, 1, 0) > 0)
      return fail(ErrorKind::aborted, "the job is ending");
  }
  return future.get();
}

template <typename T>
Result<T> run_on(hosts::EventQueue& queue,
                 const std::function<Result<T>(const SizeRequest&)>& function,
                 const SizeRequest& request, int cancel_fd) {
  return await_reply<T>(queue, cancel_fd, [=](const auto& reply) { reply(function(request)); });
}

}  // namespace

std::optional<Result<std::string>> SizeEndpoint::operator()(std::string_view line,
                                                            int cancel_fd) const {
  // Each of these is answered by a text, under its own name.
  const nlohmann::json asked = parse_json(line).value_or(nullptr);
  const std::function<void(Reply)> survey = std::bind_front(&StackSurvey::take, &stacks);
  for (const auto& [name, ask] : {std::pair("stacks", survey), std::pair("checkpoint", save),
                                  std::pair("profile", profile)}) {
    if (asked != nlohmann::json{{"what", name}}) continue;
    const auto text = await_reply<std::string>(queue, cancel_fd, ask);
    if (!text) return Result<std::string>(fail(text.error()));
    return Result<std::string>(dump_json({{name, *text}}));
  }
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

}  // namespace teson::controller
