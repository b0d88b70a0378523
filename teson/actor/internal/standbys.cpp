#include "teson/actor/internal/standbys.h"

#include <algorithm>
#include <string>
#include <utility>

#include <fmt/format.h>
#include <sys/socket.h>

#include "teson/net/attached_descriptor.h"

namespace teson::actor::detail {
namespace {

bool send_packet(const Fd& link, std::string text, std::optional<int> descriptor) {
  iovec part{text.data(), text.size()};
  msghdr message{};
  message.msg_iov = &part;
  message.msg_iovlen = 1;
  net::AttachedDescriptor attached;
  if (descriptor) attached.attach(message, *descriptor);
  return ::sendmsg(link.get(), &message, MSG_NOSIGNAL | MSG_DONTWAIT) > 0;
}

}  // namespace

void Standbys::keep(const ChildSpec& spec, std::size_t count) {
  int ends[2];
  while (waiting_.size() < count &&
         ::socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends) == 0) {
    Fd own(ends[0]);
    const Fd theirs(ends[1]);
    auto process = ChildProcess::start(spec, theirs.get());
    waiting_.push_back({spec, std::move(own), process ? std::move(*process) : ChildProcess()});
  }
}

std::optional<ChildProcess> Standbys::take(const ChildSpec& spec, std::optional<int> socket) {
  const auto has_answered = [&](const Standby& standby) {
    char ready = 0;
    return standby.spec.program == spec.program && standby.spec.arguments == spec.arguments &&
           ::recv(standby.link.get(), &ready, 1, MSG_DONTWAIT) >= 0;
  };
  while (true) {
    const auto found = std::ranges::find_if(waiting_, has_answered);
    if (found == waiting_.end()) return std::nullopt;
    Standby standby = std::move(*found);
    waiting_.erase(found);
    std::string order = spec.log_file.string();
    for (const auto& [name, value] : spec.environment)
      if (standby.spec.environment[name] != value)
        order += fmt::format("{}{}={}", '\0', name, value);
    if (send_packet(standby.link, std::move(order), socket)) return std::move(standby.process);
  }
}

}  // namespace teson::actor::detail
