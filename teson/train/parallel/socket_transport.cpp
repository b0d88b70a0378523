#include "teson/train/parallel/socket_transport.h"

#include <cstdint>
#include <vector>

#include "teson/comm/command_queue.h"
#include "teson/train/parallel/column.h"

namespace teson::train {
namespace {

class SocketTransport final : public Transport {
 public:
  SocketTransport(comm::Communicator& communicator, std::uint32_t tag)
      : communicator_(communicator), tag_(tag) {}

  std::string name() const override { return "sockets"; }
  Result<void> wait() override { return {}; }

  Result<void> run(const Exchange& exchange) override {
    std::vector<comm::Work> works;
    works.reserve(exchange.receives.size() + exchange.sends.size());
    // Small messages then share their system calls.
    communicator_.control().lock()->batch([&] {
      for (const auto& [data, peer] : exchange.receives)
        works.push_back(communicator_.recv(std::as_writable_bytes(data), peer, tag_));
      for (const auto& [data, peer] : exchange.sends)
        works.push_back(communicator_.send(std::as_bytes(data), peer, tag_));
    });
    return wait_all(works);
  }

 private:
  comm::Communicator& communicator_;
  std::uint32_t tag_;
};

}  // namespace

std::unique_ptr<Transport> socket_transport(comm::Communicator& communicator,
                                            const TransportOptions& options) {
  return std::make_unique<SocketTransport>(communicator, options.socket_tag);
}

}  // namespace teson::train
