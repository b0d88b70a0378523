#include "teson/engine/parallel/mesh_transports.h"

#include <cstdlib>
#include <utility>

#include "teson/base/check.h"
#include "teson/graph/parallel/mesh_operators.h"
#include "teson/profile/scope.h"
#include "teson/train/parallel/socket_transport.h"

namespace teson::engine {
namespace {

std::span<float> floats_of(const at::Tensor& tensor) {
  TESON_CHECK(tensor.is_contiguous() && tensor.nbytes() % sizeof(float) == 0, tensor.nbytes());
  return {static_cast<float*>(tensor.mutable_data_ptr()), tensor.nbytes() / sizeof(float)};
}

}  // namespace

Result<MeshTransports> MeshTransports::connect(const train::ReplicaMesh& mesh,
                                               train::Arrays& arrays) {
  MeshTransports connected;
  Line* line = connected.lines_.data();
  for (const train::Group* group : {&mesh.tensor(), &mesh.context(), &mesh.pipeline()}) {
    if (group->size() > 1) {
      comm::Communicator& ranks = group->ranks();
      train::TransportOptions options;
      options.on_broken = [&ranks](const Error& error, int) { ranks.abort(error); };
      if (group == &mesh.pipeline())
        options.talks_to = [&ranks](int peer) { return std::abs(peer - ranks.rank()) == 1; };
      line->rank = ranks.rank();
      TESON_TRY(line->transport, arrays.connect(ranks, options));
      if (!line->transport) line->transport = train::socket_transport(ranks);
    }
    ++line;
  }
  return connected;
}

Result<void> MeshTransports::communicate(const graph::Node& node, const at::Tensor& input,
                                         const at::Tensor& result) const {
  const graph::Axis axis = graph::axis_of(node);
  const Line& line = lines_.at(static_cast<std::size_t>(axis));
  const bool gathers = input.dim() < result.dim();
  const std::size_t parts = static_cast<std::size_t>(result.size(0));
  const std::span<float> from = floats_of(input), to = floats_of(result);
  TESON_CHECK(to.size() % parts == 0, to.size(), parts);
  const std::size_t each = to.size() / parts;
  train::Exchange exchange{.name = gathers ? "teson::gather_activations" : "teson::all_to_all"};
  for (std::size_t peer = 0; peer < parts; ++peer) {
    if (std::cmp_equal(peer, line.rank)) continue;
    exchange.send(gathers ? from : from.subspan(peer * each, each), static_cast<int>(peer));
    exchange.receive(to.subspan(peer * each, each), static_cast<int>(peer));
  }
  result.select(0, line.rank).copy_(gathers ? input : input.select(0, line.rank));
  return line.transport->run(exchange);
}

Result<void> MeshTransports::send(int step, std::span<std::byte> saved, Ranges ranges) const {
  return transfer(/*sends=*/true, step, saved, ranges);
}

Result<void> MeshTransports::receive(int step, std::span<std::byte> saved, Ranges ranges) const {
  return transfer(/*sends=*/false, step, saved, ranges);
}

Result<void> MeshTransports::transfer(bool sends, int step, std::span<std::byte> saved,
                                      Ranges ranges) const {
  if (ranges.empty()) return {};
  const Line& line = lines_.back();
  const bool is_forward = sends == (step > 0);
  const profile::Scope scope(profile::Label{.name = "pipeline transfers"});
  train::Exchange exchange{.name =
                               is_forward ? "teson::pipeline_forward" : "teson::pipeline_backward"};
  for (const auto& [position, bytes] : ranges) {
    const std::span data(reinterpret_cast<float*>(saved.data() + position),
                         static_cast<std::size_t>(bytes) / sizeof(float));
    (sends ? exchange.sends : exchange.receives).push_back({data, line.rank + step});
  }
  return line.transport->run(exchange);
}

Result<void> MeshTransports::check() const {
  for (const Line& line : lines_)
    if (line.transport) TESON_TRY_VOID(line.transport->check());
  return {};
}

}  // namespace teson::engine
