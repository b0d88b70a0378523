#include "teson/train/replica_mesh.h"

#include <algorithm>
#include <array>

#include "teson/comm/command_queue.h"

namespace teson::train {

bool ReplicaMesh::is_broken() const {
  return is_model_parallel() &&
         std::ranges::any_of(
             std::array{sharding_, tensor_, context_, pipeline_}, [](const Group* group) {
               return group->size() > 1 && group->ranks().control().lock()->has_ended();
             });
}

}  // namespace teson::train
