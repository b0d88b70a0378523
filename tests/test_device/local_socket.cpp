#include "tests/test_device/local_socket.h"

#include <algorithm>
#include <cerrno>
#include <cstring>

#include <c10/util/Exception.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "tests/test_device/process_state.h"

namespace teson::test_device {
namespace {

constexpr int socket_flags = SOCK_NONBLOCK | SOCK_CLOEXEC;

int new_socket() {
  const int descriptor = ::socket(AF_UNIX, SOCK_STREAM | socket_flags, 0);
  TORCH_CHECK(descriptor >= 0, "cannot create a socket: ", std::strerror(errno));
  return descriptor;
}

sockaddr_un socket_address(const std::string& name) {
  sockaddr_un address{.sun_family = AF_UNIX};
  const std::string folder = setting("FOLDER"), path = folder + "/" + name;
  if (!folder.empty() && path.size() < sizeof(address.sun_path)) {
    path.copy(address.sun_path, path.size());
  } else {
    name.copy(address.sun_path + 1, sizeof(address.sun_path) - 1);
  }
  return address;
}

}  // namespace

LocalSocket::~LocalSocket() {
  if (is_open()) ::close(descriptor_);
}

LocalSocket LocalSocket::listen(const std::string& name) {
  LocalSocket socket(new_socket());
  const sockaddr_un address = socket_address(name);
  TORCH_CHECK(::bind(socket.descriptor_, reinterpret_cast<const sockaddr*>(&address),
                     sizeof(address)) == 0 &&
                  ::listen(socket.descriptor_, SOMAXCONN) == 0,
              "cannot listen on ", name, ": ", std::strerror(errno));
  return socket;
}

LocalSocket LocalSocket::connect(const std::string& name) {
  LocalSocket socket(new_socket());
  const sockaddr_un address = socket_address(name);
  if (::connect(socket.descriptor_, reinterpret_cast<const sockaddr*>(&address), sizeof(address)) !=
      0)
    return {};
  return socket;
}

LocalSocket LocalSocket::accept() const {
  return LocalSocket(::accept4(descriptor_, nullptr, nullptr, socket_flags));
}

std::size_t LocalSocket::write(std::span<const std::byte> bytes) const {
  return std::max<ssize_t>(::send(descriptor_, bytes.data(), bytes.size(), MSG_NOSIGNAL), 0);
}

std::size_t LocalSocket::read(std::span<std::byte> bytes) {
  if (bytes.empty()) return 0;
  const ssize_t count = ::recv(descriptor_, bytes.data(), bytes.size(), 0);
  if (count == 0 || (count < 0 && errno == ECONNRESET)) has_ended_ = true;
  return std::max<ssize_t>(count, 0);
}

}  // namespace teson::test_device
