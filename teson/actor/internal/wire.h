#pragma once

// What procs say to each other over their channel; both ends are of one build (the handshake
// compares wire_hash()).

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <tuple>
#include <utility>
#include <vector>

#include "teson/actor/endpoints.h"
#include "teson/actor/inspect.h"
#include "teson/actor/internal/trace_id.h"
#include "teson/actor/internal/trace_ring.h"
#include "teson/actor/shape.h"
#include "teson/base/error.h"
#include "teson/net/channel.h"
#include "teson/net/codec.h"

namespace teson::actor::detail {

/// Kinds of message.
enum class Kind : std::uint16_t {
  call = 1,          ///< CallHeader, the slice, the arguments
  reply = 2,         ///< ReplyHeader, then the Result
  spawn = 3,         ///< SpawnRequest
  stop = 4,          ///< empty: end when convenient
  actor_failed = 5,  ///< ActorFailed
  undelivered = 6,   ///< Undelivered: a cast that the receiver could not take
  ping = 7,          ///< empty: the owner asks for a sign of life, and gives one
  pong = 8,          ///< empty: the answer
  inspect = 9,       ///< InspectRequest: the owner asks what can be seen; answered by a reply
  proc_ended = 10,   ///< ProcEnded: what the owner tells those that have sent to it
};

inline bool is_reply(const net::Message& message) {
  return message.kind == static_cast<std::uint16_t>(Kind::reply);
}

struct CallHeader {
  std::uint64_t actor = 0;
  std::uint64_t call = 0;  ///< 0: a cast, nobody waits
  std::uint64_t interface = 0;
  std::uint32_t endpoint = 0;
  /// Of the Region it was sent to, which follows; 0: all of the mesh.
  std::uint32_t slice_bytes = 0;
  MessageTrace trace;
};
struct ReplyHeader {
  std::uint64_t call = 0;
};
/// Bytes of both on the wire.
inline constexpr std::size_t call_header_bytes = net::detail::smallest<CallHeader>();
inline constexpr std::size_t reply_header_bytes = net::detail::smallest<ReplyHeader>();

struct SpawnRequest {
  std::uint64_t actor = 0;
  std::uint64_t class_hash = 0;
  std::uint64_t interface = 0;
  std::string class_name;
  std::string name;
  std::span<const std::byte> arguments;
};
/// All but the actor's number and arguments.
template <typename T>
SpawnRequest spawn_request(std::string name) {
  return {.class_hash = hash_text(class_name<T>()),
          .interface = interface_hash<T>(),
          .class_name = std::string(class_name<T>()),
          .name = std::move(name)};
}
struct ActorFailed {
  std::uint64_t actor = 0;
  std::string name;
  Error error;
};
struct Undelivered {
  std::uint64_t actor = 0;
  Error error;
};
struct ProcEnded {
  std::uint64_t proc = 0;
  Error error;
};
struct InspectRequest {
  enum class What : std::uint8_t {
    actors,       ///< the reply: a vector of ActorSnapshot
    begin_trace,  ///< the reply: nothing
    end_trace,    ///< the reply: TraceReport
  };
  std::uint64_t call = 0;
  What what = What::actors;
  std::uint64_t events = 0;  ///< to remember
};

/// What an owner tells a process of its place.
struct Welcome {
  std::uint64_t wire = 0;
  std::uint64_t proc = 0;
  std::uint64_t rank = 0;
  std::uint64_t incarnation = 0;
  std::vector<Dimension> dimensions;
  std::string mesh;
  std::uint64_t orphan_grace_ns = 0;
  std::uint64_t heartbeat_ns = 0;  ///< between two pings of the owner; 0: none
};
/// What an owner says to whoever connects.
struct OwnerHello {
  std::uint64_t wire = 0;
  std::uint64_t host_heartbeat_ns = 0;  ///< between two pings of a host agent; 0: none
};
/// Who connects.
enum class LinkRole : std::uint8_t {
  proc,  ///< a process of a mesh
  host,  ///< a host agent
};
struct LinkHello {
  std::uint64_t wire = 0;
  LinkRole role = LinkRole::proc;
  std::uint64_t proc = 0;
  std::int64_t pid = 0;
  std::string host;      ///< name of its machine
  std::string token;     ///< of its ticket; of an agent: of this connection
  bool resumes = false;  ///< the connection of this token, which was cut
};

constexpr std::uint64_t wire_hash() {
  return net::schema_hash<std::tuple<
      CallHeader, ReplyHeader, SpawnRequest, ActorFailed, Undelivered, ProcEnded, InspectRequest,
      std::vector<ActorSnapshot>, TraceReport, Welcome, OwnerHello, LinkHello>>();
}

/// Of a call or cast that call_payload has begun.
CallHeader header_of(std::string_view payload);
/// A reply in the making: room for its header. The encoded Result follows.
net::PayloadWriter begin_reply();
template <typename R>
net::PayloadWriter reply_of(const Result<R>& result) {
  net::PayloadWriter reply = begin_reply();
  net::encode_to(reply, result);
  return reply;
}

/// "expected interface Worker 00ab…, found …"
Error interface_mismatch(const std::string& class_name, std::uint64_t expected,
                         std::uint64_t found);

}  // namespace teson::actor::detail
