#include "teson/torchrun/stream_lender.h"

#include <cstddef>
#include <cstdlib>
#include <string>

#include <fmt/format.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "teson/base/random.h"
#include "teson/net/attached_descriptor.h"

namespace teson::torchrun {

// If the socket cannot be made, the nodes do without the streams, as they do on other hosts.
StreamLender::StreamLender() : listener_(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
  const std::string name = fmt::format("teson-streams-{:016x}", entropy64());
  sockaddr_un address{.sun_family = AF_UNIX};
  name.copy(address.sun_path + 1, name.size());
  const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
  if (::bind(listener_.get(), reinterpret_cast<const sockaddr*>(&address), size) == 0)
    ::listen(listener_.get(), SOMAXCONN);
  ::setenv("TESON_STREAMS", name.c_str(), 1);
  thread_ = Thread("teson-streams", [this] { serve(); });
}

StreamLender::~StreamLender() {
  ::shutdown(listener_.get(), SHUT_RDWR);  // ends the thread's accept
  thread_.join();
}

void StreamLender::serve() const {
  while (const Fd client{::accept4(listener_.get(), nullptr, nullptr, SOCK_CLOEXEC)}) {
    ucred peer{};
    socklen_t size = sizeof(peer);
    if (::getsockopt(client.get(), SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0) continue;
    if (peer.uid != ::geteuid()) continue;
    for (const int stream : {STDIN_FILENO, STDOUT_FILENO, STDERR_FILENO}) {
      char byte = 0;
      iovec data{&byte, 1};
      msghdr message{.msg_iov = &data, .msg_iovlen = 1};
      net::AttachedDescriptor attached;
      attached.attach(message, stream);
      ::sendmsg(client.get(), &message, MSG_NOSIGNAL);
    }
  }
}

}  // namespace teson::torchrun
