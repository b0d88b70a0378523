// This file replaces the folder's library in a build without gRPC.

#include "teson/torchft/server.h"

namespace teson::torchft {

class Server::Impl {};

Server::~Server() = default;

// NOLINTNEXTLINE(performance-unnecessary-value-param): the real server keeps its options.
Result<std::unique_ptr<Server>> Server::start(Options /*options*/) {
  return fail(ErrorKind::invalid,
              "serving torchft clients needs gRPC, but this Tesón was built without it. Install "
              "gRPC (`sudo apt-get install libgrpc++-dev libprotobuf-dev protobuf-compiler-grpc`, "
              "or `conda install -c conda-forge libgrpc`), then install Tesón again with "
              "`pip install --force-reinstall --no-deps --no-cache-dir SOURCE`. Training and "
              "--job-bind work without gRPC");
}

std::string Server::address() const {
  return {};
}

}  // namespace teson::torchft
