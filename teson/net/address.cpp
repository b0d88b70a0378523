#include "teson/net/address.h"

#include <algorithm>
#include <utility>

#include <arpa/inet.h>
#include <fmt/core.h>

#include "teson/base/contains.h"
#include "teson/base/parse_number.h"

namespace teson::net {
namespace {

constexpr std::string_view examples =
    "write unix:/run/job/a.sock, tcp:10.0.0.1:4000 or tcp:[::1]:4000";
constexpr std::size_t shown_bytes_max = 80;

std::string quoted(std::string_view text) {
  return fmt::format("'{}{}'", text.substr(0, shown_bytes_max),
                     text.size() > shown_bytes_max ? "…" : "");
}

/// HOST:PORT or [V6]:PORT, which can be nothing else.
bool is_host_and_port(std::string_view text) {
  return text.starts_with('[') || std::count(text.begin(), text.end(), ':') == 1;
}

bool is_ipv6(const std::string& host) {
  in6_addr ignored;
  return inet_pton(AF_INET6, host.c_str(), &ignored) == 1;
}

Result<std::uint16_t> parse_port(std::string_view digits, std::string_view address) {
  const auto port = parse_number<std::uint16_t>(digits);
  if (!port) {
    return fail(
        ErrorKind::invalid,
        fmt::format(
            "address {}: expected a port from 0 to 65535 after the last colon, found {}; {}",
            quoted(address), quoted(digits), examples));
  }
  return *port;
}

}  // namespace

Result<Address> Address::parse(std::string_view text) {
  if (text.starts_with("unix:")) return unix_path(std::string(text.substr(5)));
  if (text.starts_with('/')) return unix_path(std::string(text));
  const bool encrypted = text.starts_with("tls:");
  const bool is_tcp = encrypted || text.starts_with("tcp:");
  if (!is_tcp && !is_host_and_port(text)) {
    return fail(ErrorKind::invalid,
                fmt::format("address {}: expected tls:, unix: or tcp: at its start; {}",
                            quoted(text), examples));
  }
  const std::string_view rest = text.substr(is_tcp ? 4 : 0);
  if (rest.starts_with('[')) {
    const std::size_t end = rest.find("]:");
    if (end == std::string_view::npos) {
      return fail(ErrorKind::invalid,
                  fmt::format("address {}: expected ']:port' after an IPv6 address; {}",
                              quoted(text), examples));
    }
    std::string host(rest.substr(1, end - 1));
    if (!is_ipv6(host)) {
      return fail(ErrorKind::invalid, fmt::format("address {}: {} is not an IPv6 address; {}",
                                                  quoted(text), net::quoted(host), examples));
    }
    TESON_TRY(const std::uint16_t port, parse_port(rest.substr(end + 2), text));
    return tcp(std::move(host), port, encrypted);
  }
  const std::size_t colon = rest.rfind(':');
  if (colon == std::string_view::npos) {
    return fail(ErrorKind::invalid, fmt::format("address {}: expected a port after the host; {}",
                                                quoted(text), examples));
  }
  if (rest.find(':') != colon) {
    return fail(ErrorKind::invalid,
                fmt::format("address {}: an IPv6 address must stand in brackets; {}", quoted(text),
                            examples));
  }
  TESON_TRY(const std::uint16_t port, parse_port(rest.substr(colon + 1), text));
  return tcp(std::string(rest.substr(0, colon)), port, encrypted);
}

Result<Address> Address::unix_path(std::string path) {
  if (!path.starts_with('/') || path.size() == 1 || path.ends_with('/')) {
    return fail(ErrorKind::invalid,
                fmt::format("socket path {}: expected the absolute path of a file; {}",
                            net::quoted(path), examples));
  }
  if (path.size() > unix_path_bytes_max) {
    return fail(ErrorKind::invalid,
                fmt::format("socket path {} has {} bytes, the system allows "
                            "{}: choose a folder with a shorter name",
                            net::quoted(path), path.size(), unix_path_bytes_max));
  }
  if (contains(path, '\0')) {
    return fail(ErrorKind::invalid,
                "socket path with a zero byte: expected the absolute path of a file");
  }
  Address address;
  address.family_ = Family::unix_socket;
  address.text_ = std::move(path);
  return address;
}

Result<Address> Address::tcp(std::string host, std::uint16_t port, bool encrypted) {
  const bool printable =
      host.find_first_of(" \t\r\n/[]") == std::string::npos && !contains(host, '\0');
  if (host.empty() || host.size() > host_bytes_max || !printable ||
      (contains(host, ':') && !is_ipv6(host))) {
    return fail(ErrorKind::invalid,
                fmt::format("host {}: expected a name or a numeric address of at most {} bytes; {}",
                            net::quoted(host), host_bytes_max, examples));
  }
  Address address;
  address.family_ = Family::tcp;
  address.text_ = std::move(host);
  address.port_ = port;
  address.encrypted_ = encrypted;
  return address;
}

std::string Address::to_string() const {
  switch (family_) {
    case Family::none:
      return {};
    case Family::unix_socket:
      return "unix:" + text_;
    case Family::tcp:
      break;
  }
  const char* const scheme = encrypted_ ? "tls" : "tcp";
  return !contains(text_, ':') ? fmt::format("{}:{}:{}", scheme, text_, port_)
                               : fmt::format("{}:[{}]:{}", scheme, text_, port_);
}

bool Address::is_loopback() const {
  if (family_ == Family::unix_socket) return true;
  if (family_ != Family::tcp) return false;
  if (text_ == "localhost") return true;
  in_addr four;
  if (inet_pton(AF_INET, text_.c_str(), &four) == 1) return (ntohl(four.s_addr) >> 24) == 127;
  in6_addr six;
  return inet_pton(AF_INET6, text_.c_str(), &six) == 1 && IN6_IS_ADDR_LOOPBACK(&six) != 0;
}

}  // namespace teson::net
