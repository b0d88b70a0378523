#include "teson/actor/internal/links.h"

#include <span>
#include <utility>

#include <fmt/format.h>

#include "teson/actor/internal/handshake_options.h"
#include "teson/actor/internal/remote_proc.h"
#include "teson/actor/system.h"
#include "teson/base/check.h"
#include "teson/base/hash.h"
#include "teson/base/log.h"
#include "teson/base/random.h"

namespace teson::actor::detail {

std::string random_word() {
  return fmt::format("{:016x}{:016x}{:016x}", entropy64(), entropy64(), entropy64());
}

bool same_word(const std::string& one, const std::string& other) {
  const auto bytes = [](const std::string& text) { return std::as_bytes(std::span(text)); };
  return equal_constant_time(bytes(one), bytes(other));
}

Result<net::Address> Links::listen(const ListenOptions& door, OnHost on_host) {
  if (listener_ && (!listener_->address().is_loopback() || door.address.is_loopback())) {
    return fail(ErrorKind::invalid,
                "this System listens already, at " + listener_->address().to_string());
  }
  TESON_TRY(const auto tls, net::Tls::for_address(door.address, door.tls));
  net::ChannelOptions options;
  options.payload_bytes_max = message_bytes_max;
  options.tls = tls;
  options.handshake = handshake_options(door.secret, hello_);
  options.resumable = true;
  const auto on_accept = [this, on_host](std::unique_ptr<net::Channel> channel) {
    accept(std::move(channel), on_host);
  };
  TESON_TRY(auto listener, net::listen_for_channels(loop_, door.address, std::move(options),
                                                    on_accept, door.expected_peers));
  earlier_listener_ = std::exchange(listener_, std::move(listener));
  std::lock_guard lock(mutex_);
  has_certificates_ = tls != nullptr;
  const bool elsewhere = door.advertised.family() != net::Address::Family::none;
  advertised_ = elsewhere ? door.advertised : listener_->address();
  return listener_->address();
}

void Links::close() {
  listener_.reset();
  earlier_listener_.reset();
}

Result<ProcTicket> Links::expect(const std::shared_ptr<RemoteProc>& proc, Welcome welcome) {
  std::lock_guard lock(mutex_);
  if (advertised_.family() == net::Address::Family::none) {
    return fail(ErrorKind::invalid,
                "processes of other hosts attach over the network: call System::listen first");
  }
  // Without the job's secret, which is never sent: the host's agent has it, and adds it.
  ProcTicket ticket{.address = advertised_.to_string(),
                    .token = random_word(),
                    .welcome = std::move(welcome),
                    .needs_certificates = has_certificates_};
  expected_[proc->id()] = {ticket.token, proc};
  return ticket;
}

void Links::forget(std::uint64_t proc) {
  std::lock_guard lock(mutex_);
  expected_.erase(proc);
}

void Links::accept(std::unique_ptr<net::Channel> channel, const OnHost& on_host) {
  auto hello = net::decode<LinkHello>(channel->peer_body());
  const std::string where = channel->peer().to_string();
  if (!hello || hello->wire != wire_hash()) {
    log_warning("actor", "{} wants to join, but was built from another version of this library",
                where);
    return;
  }
  if (hello->role == LinkRole::host) return on_host(std::move(channel), std::move(*hello));
  const auto proc = admit(*hello);
  if (!proc) {
    // The end of its connection tells it.
    return log_warning("actor", "process {} on host '{}' ({}) comes too late, or for a second time",
                       hello->pid, hello->host, where);
  }
  if (hello->resumes) return proc->resume(std::move(channel));
  proc->adopt(std::move(channel));
}

std::shared_ptr<RemoteProc> Links::admit(const LinkHello& hello) {
  std::lock_guard lock(mutex_);
  const auto found = expected_.find(hello.proc);
  if (found == expected_.end()) return nullptr;
  Expected& expected = found->second;
  if (!same_word(hello.token, expected.token) || hello.resumes != expected.attached) return nullptr;
  expected.attached = true;
  return expected.proc.lock();
}

}  // namespace teson::actor::detail
