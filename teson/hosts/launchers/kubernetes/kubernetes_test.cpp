#include "teson/hosts/launchers/kubernetes/kubernetes.h"

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::hosts {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::IsEmpty;

TEST(LostPods, are_those_that_should_have_been_gone_before) {
  constexpr const char* lines =
      "2026-12-23T12:29:03Z big-1-s5zql\n"
      "2026-12-23T12:29:40Z big-2-x5hbl\n"
      "2026-12-22T23:59:59Z big-3-8n9j2";
  EXPECT_THAT(pods_gone_before(lines, "2026-12-23T12:29:40Z"),
              ElementsAre("big-1-s5zql", "big-3-8n9j2"));
  EXPECT_THAT(pods_gone_before("", "2026-12-23T12:29:40Z"), IsEmpty());
}

job::Config named(const std::string& name) {
  job::Config config;
  config.run.name = name;
  return config;
}

TEST(KubernetesObjects, say_what_cannot_be) {
  const PodsWanted wanted{.nodes = 2, .image = "teson:0.1"};
  for (const char* name : {"Big", "7b", "big-", "", "a.b"}) {
    const auto objects = kubernetes_objects(named(name), wanted);
    ASSERT_FALSE(objects) << name;
    EXPECT_THAT(objects.error().message, HasSubstr("run.name"));
  }
  EXPECT_THAT(kubernetes_objects(named("big"), {.nodes = 2}).error().message, HasSubstr("--image"));
  EXPECT_THAT(kubernetes_objects(named("big"), {.image = "a"}).error().message,
              HasSubstr("--nodes"));
  EXPECT_THAT(
      kubernetes_objects(named("big"), {.nodes = 2, .image = "a", .limits = {"8"}}).error().message,
      HasSubstr("--limits"));
}

TEST(KubernetesObjects, refuse_malformed_pod_options) {
  const std::pair<PodsWanted, const char*> cases[] = {
      {{.limits = {"nvidia.com/gpu=4"}, .gpus_per_node = 8}, "--limits"},
      {{.limits = {"nvidia.com/gpu=many"}}, "--limits"},
      {{.tolerations = {"team=ml:Never"}}, "--toleration"},
      {{.tolerations = {"=ml"}}, "--toleration"},
      {{.node_selectors = {"h100"}}, "--node-selector"},
      {{.volumes = {"corpus"}}, "--volume"},
      {{.volumes = {"corpus:/corpus:ro"}}, "--volume"},
      {{.volumes = {"corpus:/data"}}, "--volume"}};
  for (auto [wanted, option] : cases) {
    wanted.nodes = 2;
    wanted.image = "a";
    const auto objects = kubernetes_objects(named("big"), wanted);
    ASSERT_FALSE(objects) << option;
    EXPECT_THAT(objects.error().message, testing::StartsWith(option));
  }
}

TEST(KubernetesObjects, give_the_controller_no_gpu_and_request_no_more_than_the_limits) {
  const auto objects = kubernetes_objects(
      named("big"),
      {.nodes = 2, .image = "a", .limits = {"cpu=96", "memory=400Gi"}, .gpus_per_node = 8});
  ASSERT_TRUE(objects);
  EXPECT_THAT(objects->job,
              HasSubstr(R"({"limits":{"cpu":"96","memory":"400Gi","nvidia.com/gpu":"8"},)"
                        R"("requests":{"cpu":"95000m"}})"));
  EXPECT_THAT(objects->job, HasSubstr(R"({"limits":{"cpu":"96","memory":"400Gi"},)"
                                      R"("requests":{"cpu":"1000m","memory":"0"}})"));
}

TEST(KubernetesObjects, quote_what_people_write) {
  const auto objects = kubernetes_objects(
      named("big"), {.nodes = 2, .spares = 1, .image = "a\"\n: b", .words = {"it's"}});
  ASSERT_TRUE(objects);
  EXPECT_THAT(objects->job, HasSubstr("image: \"a\\\"\\n: b\"\n"));
  EXPECT_THAT(objects->job, HasSubstr("--nodes 2 'it'\\''s'\n"));
  EXPECT_THAT(objects->job, HasSubstr("completions: 3\n"));
}

}  // namespace
}  // namespace teson::hosts
