#include "teson/hosts/launchers/kubernetes/kubernetes_launcher.h"

#include <functional>
#include <utility>

#include <fmt/format.h>

#include "teson/base/contains.h"
#include "teson/base/hash.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/hosts/launchers/kubernetes/kubernetes.h"
#include "teson/hosts/programs.h"
#include "teson/job/model_kind.h"

namespace teson::hosts {
namespace {

// A variable that --env only names may be a secret.
bool may_be_secret(const Submission& submission, const std::string& name) {
  return contains(submission.hosts.variables, name);
}

std::string digest_of(const Submission& submission) {
  std::uint64_t digest = submission.digest;
  for (const auto& [name, value] : named_variables(submission.hosts.variables)) {
    if (!may_be_secret(submission, name)) digest = hash64(name + value, digest);
  }
  return fmt::format("{:016x}", digest);
}

// A script's outputs are not in its checkpoints, so a bucket does not save them.
bool loses_results(const job::Config& config, const PodsWanted& pods) {
  if (!pods.claim.empty() || !pods.volumes.empty() || pods.needs_no_claim) return false;
  return job::is_script(config) || config.checkpoint.dir.find("://") == std::string::npos;
}

class KubernetesJob final : public SubmittedJob {
 public:
  explicit KubernetesJob(std::string name) : name_(std::move(name)) {}
  std::string title() const override { return fmt::format("Kubernetes Job '{}'", name_); }
  std::string cancel_command() const override { return "kubectl delete job " + name_; }
  Result<void> follow(const std::stop_token& stop) const override {
    return follow_kubernetes_job(name_, stop);
  }

 private:
  const std::string name_;
};

class KubernetesLauncher final : public Launcher {
 public:
  explicit KubernetesLauncher(std::shared_ptr<const PodsWanted> options)
      : options_(std::move(options)) {}

  std::string name() const override { return "Kubernetes"; }
  std::vector<std::vector<std::string>> checkup_commands() const override {
    return {{"kubectl", "version", "--client"}};
  }

  int gpus_per_node(const HostsWanted& hosts) const override { return gpus_of(pods_on(hosts)); }

  Result<std::unique_ptr<SubmittedJob>> find(const Submission& submission) const override {
    const std::string job = kubernetes_name(submission.config.run.name);
    TESON_TRY(const bool is_submitted, has_kubernetes_job(job, digest_of(submission)));
    return is_submitted ? std::make_unique<KubernetesJob>(job) : nullptr;
  }

  Result<std::string> describe(const Submission& submission) const override {
    TESON_TRY(const auto objects, objects_of(submission, /*is_printed=*/true));
    console::tell_message(
        fmt::format("the run's secret is not printed. After `kubectl create`, add one: "
                    "echo \"stringData: {{secret: '$(openssl rand -hex 32)'}}\" | "
                    "kubectl patch secret {} --patch-file=/dev/stdin",
                    kubernetes_name(submission.config.run.name)));
    return fmt::format("{}---\n{}---\n{}", objects.common, objects.rights, objects.job);
  }

  Result<std::unique_ptr<SubmittedJob>> submit(const Submission& submission) const override {
    const std::string job = kubernetes_name(submission.config.run.name);
    TESON_TRY(const auto objects, objects_of(submission, /*is_printed=*/false));
    TESON_TRY_VOID(submit_kubernetes_job(job, objects));
    return std::make_unique<KubernetesJob>(job);
  }

  bool is_inside() const override { return !variable(pods_job_variable).empty(); }

  std::unique_ptr<Scheduler> own_job(const job::RunPaths&) const override {
    return kubernetes_scheduler(variable(pods_job_variable));
  }

  bool keeps_processes() const override { return true; }

  bool has_requested_gpus() const override {
    return parse_number<int>(variable(pod_gpus_variable)) > 0;
  }

  // In a run's first pod, the controller has a container of its own, without GPUs.
  std::optional<std::filesystem::path> gpu_listing() const override {
    std::error_code code;
    if (variable("JOB_COMPLETION_INDEX") != "0" || !std::filesystem::is_directory(pod_folder, code))
      return std::nullopt;
    return std::filesystem::path(pod_folder) / "gpus";
  }

  std::string node_name() const override { return variable(pod_variable); }

  std::function<void(bool)> lost_node_watch() const override {
    return std::bind_front(&LostPods::look, LostPods());
  }

  std::optional<std::string> restart_notice() const override { return pod_memory_notice(); }

 private:
  PodsWanted pods_on(const HostsWanted& hosts) const {
    PodsWanted pods = *options_;
    pods.nodes = hosts.count;
    pods.spares = hosts.spares;
    pods.gpus_per_node = hosts.gpus_per_node;
    pods.encrypt = hosts.encrypt;
    return pods;
  }

  Result<KubernetesObjects> objects_of(const Submission& submission, bool is_printed) const {
    PodsWanted pods = pods_on(submission.hosts);
    pods.is_printed = is_printed;
    pods.grace = submission.grace;
    pods.words = submission.words;
    pods.code = submission.code;
    pods.digest = digest_of(submission);
    for (const auto& [key, value] : named_variables(submission.hosts.variables)) {
      pods.variables[key] = value;
      if (!is_printed || !may_be_secret(submission, key)) continue;
      pods.variables[key].reset();
      console::tell_message(fmt::format(
          "the value of {0} is not printed; add env.{0} to the Secret, or use --secret", key));
    }
    if (const auto& program = submission.program) {
      const std::string job = kubernetes_name(submission.config.run.name);
      pods.words.insert(pods.words.begin(),
                        program->module.empty() ? "/teson/" + job + ".py" : program->module);
      return kubernetes_script_objects(job, program->source, program->options, pods);
    }
    if (loses_results(submission.config, pods)) {
      constexpr const char* problem =
          "without --claim, what the run saves in its working directory is lost with the pods. "
          "Give --claim or --volume, or --no-claim if the results have another home";
      if (!is_printed) return fail(ErrorKind::invalid, problem);
      console::tell_message(problem);
    }
    return kubernetes_objects(submission.config, pods);
  }

  const std::shared_ptr<const PodsWanted> options_;
};

}  // namespace

std::unique_ptr<const Launcher> kubernetes_launcher(std::shared_ptr<const PodsWanted> options) {
  return std::make_unique<KubernetesLauncher>(std::move(options));
}

}  // namespace teson::hosts
