#include "teson/hosts/launchers/kubernetes/kubernetes.h"

#include <chrono>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <thread>
#include <utility>

#include <fcntl.h>
#include <fmt/chrono.h>
#include <fmt/format.h>

#include "teson/base/fd.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/base/pidfd.h"
#include "teson/console/output.h"
#include "teson/hosts/programs.h"

// Long arguments of kubectl are written as adjacent literals.
// NOLINTBEGIN(bugprone-suspicious-missing-comma)
namespace teson::hosts {
namespace {

constexpr Duration stop_interval = std::chrono::milliseconds(200);
constexpr Duration state_interval = std::chrono::seconds(2);
constexpr Duration lost_interval = std::chrono::seconds(20);
/// After this without a run an agent looks whether the first pod is lost.
constexpr Duration run_gone = std::chrono::seconds(20);
/// How long the pods of a Job with a result are awaited.
constexpr Duration leftover_pods_wait = std::chrono::seconds(60);
/// For clocks that differ.
constexpr int late_seconds = 30;

Result<std::string> kubectl(std::vector<std::string> words, const std::string& input = "") {
  words.insert(words.begin(), {"kubectl", "--request-timeout=10s"});
  return output_of(words, input);
}

/// From a pod, in its own cluster, which kubectl does not find with --request-timeout.
Result<std::string> own_kubectl(std::vector<std::string> words) {
  words.insert(words.begin(), "kubectl");
  return output_of(words, "", now() + std::chrono::seconds(10));
}

/// All objects of a run have these labels.
std::string labels_of(const std::string& run) {
  return "--selector=app.kubernetes.io/name=teson,app.kubernetes.io/instance=" + run;
}

/// The Job's name and what is true of it ("big Complete"); empty: there is none.
Result<std::string> state_of(const std::string& run) {
  return kubectl(
      {"get", "jobs", labels_of(run),
       R"(--output=jsonpath={range .items[*]}{.metadata.name} {.status.conditions[?(@.status=="True")].type}{end})"});
}

bool has_ended(std::string_view state) {
  return state.empty() || state.find("Complete") != state.npos ||
         state.find("Failed") != state.npos;
}

/// Kubernetes knows a Job's result at once, but ends the Job only when all its pods are gone. A pod
/// on a lost node never goes.
bool has_result(std::string_view state) {
  return has_ended(state) || state.find("SuccessCriteriaMet") != state.npos ||
         state.find("FailureTarget") != state.npos;
}

/// The first pod in its newest life: "NAME PHASE", and what it waits for. Empty: there is none yet.
Result<std::string> first_pod(const std::string& job) {
  TESON_TRY(const std::string lives,
            kubectl({"get", "pods", "--sort-by=.metadata.creationTimestamp",
                     fmt::format("--selector=batch.kubernetes.io/job-name={},"
                                 "batch.kubernetes.io/job-completion-index=0",
                                 job),
                     R"(--output=jsonpath={range .items[*]}{"\t"}{.metadata.name} {.status.phase} )"
                     R"({.status.conditions[?(@.type=="PodScheduled")].message})"
                     R"({.status.initContainerStatuses[*].state.waiting.message})"
                     R"({.status.containerStatuses[*].state.waiting.message}{end})"}));
  // What it waits for may have several lines.
  const std::string newest = lives.substr(lives.rfind('\t') + 1);
  return newest.substr(0, newest.find_last_not_of(' ') + 1);
}

/// Until the pod has ended, the line to it is cut, or `stop` is requested.
Result<void> show_log(const std::string& pod, const std::string& from,
                      const std::stop_token& stop) {
  // It would tell again and again that a machine does not answer.
  const Fd nowhere(::open("/dev/null", O_WRONLY | O_CLOEXEC));
  TESON_TRY(const pid_t pid,
            start_child({"kubectl", "logs", "--follow", from, pod}, {.errors = nowhere.get()}));
  TESON_TRY(const Fd pidfd, open_pidfd(pid));
  const std::stop_callback end(stop, [&pidfd] { signal_pidfd(pidfd, SIGTERM); });
  return wait_child(pid, "kubectl logs");
}

/// Makes the objects in the place of those that an earlier Job of the run has left.
Result<void> make(const std::string& run, const std::string& kinds, const std::string& objects) {
  TESON_TRY_VOID(output_of({"kubectl", "delete", kinds, labels_of(run), "--timeout=1m"}));
  TESON_TRY_VOID(kubectl({"create", "--filename=-"}, objects));
  return {};
}

/// They go with it.
Result<void> give_to_job(const std::string& run, const std::string& kinds) {
  TESON_TRY(const std::string uid,
            kubectl({"get", "job", run, "--output=jsonpath={.metadata.uid}"}));
  const std::string owner = fmt::format(
      R"({{"metadata":{{"ownerReferences":[{{"apiVersion":"batch/v1","kind":"Job","name":"{}","uid":"{}"}}]}}}})",
      run, uid);
  TESON_TRY_VOID(kubectl({"patch", kinds, run, "--type=merge", "--patch=" + owner}));
  return {};
}

class KubernetesScheduler final : public Scheduler {
 public:
  explicit KubernetesScheduler(std::string job) : job_(std::move(job)) {}

  Renewal renewal() const override { return Renewal::grow; }

  // Pods that are lost or evicted are replaced by the Job itself.
  Result<Supply> find_nodes(int nodes, const std::set<std::string>& bad) override {
    TESON_TRY(const std::string pods,
              own_kubectl({"get", "pods", "--selector=batch.kubernetes.io/job-name=" + job_,
                           "--output=jsonpath={range .items[*]}{.spec.nodeName}/{.metadata.name}"
                           R"({.metadata.deletionTimestamp}{"\n"}{end})"}));
    int wanted = nodes;
    for (std::string_view rest = pods; !rest.empty();)
      wanted += bad.contains(std::string(take_line(rest))) ? 1 : 0;
    TESON_TRY(const std::string size,
              own_kubectl({"get", "job", job_, "--output=jsonpath={.spec.completions}"}));
    if (parse_number<int>(size).value_or(wanted) >= wanted) return Supply::enough;
    TESON_TRY(const std::string queue,
              own_kubectl({"get", "job", job_,
                           R"(--output=jsonpath={.metadata.labels.kueue\.x-k8s\.io/queue-name}/)"
                           R"({.metadata.annotations.kueue\.x-k8s\.io/elastic-job})"}));
    if (!queue.starts_with('/') && !queue.ends_with("/true")) {
      return fail(ErrorKind::invalid,
                  "Kueue would suspend the Job if it grew; use --spares, or annotate it with "
                  "kueue.x-k8s.io/elastic-job=true");
    }
    TESON_TRY_VOID(own_kubectl(
        {"patch", "job", job_, "--type=merge",
         fmt::format(R"(--patch={{"spec":{{"completions":{0},"parallelism":{0}}}}})", wanted)}));
    return Supply::enough;
  }

  std::optional<Limit> eviction_limit() override {
    if (notice() == Duration()) return std::nullopt;
    return Limit{notice(), "the pods' termination grace period",
                 "Delete the Job, and resume it with cluster.grace_seconds raised"};
  }

 private:
  const std::string job_;
};

/// With cgroup v2 the kernel kills all processes of a container at once, so none can say why.
void tell_if_out_of_memory(const std::string& pod) {
  const auto reason =
      kubectl({"get", "pod", pod,
               "--output=jsonpath={.status.containerStatuses[*].state.terminated.reason}"});
  if (reason.value_or("") != "OOMKilled") return;
  console::tell(fmt::format(
      "teson: the controller in pod '{}' ran out of memory, and the run returns to its last "
      "checkpoint; delete the Job and raise memory in --limits\n",
      pod));
}

// When a node falls silent, Kubernetes marks its pods as not ready, while their containers keep the
// last report. It evicts them only minutes later. Empty unless that is the first pod's state.
std::string silent_first_pod(const std::string& job) {
  const std::string pod =
      own_kubectl(
          {"get", "pods", "--field-selector=status.phase=Running",
           "--selector=batch.kubernetes.io/job-completion-index=0,batch.kubernetes.io/job-name=" +
               job,
           R"(--output=jsonpath={range .items[*]}{.metadata.name} {.spec.readinessGates})"
           R"({.status.conditions[?(@.type=="ContainersReady")].status},)"
           R"({.status.conditions[?(@.type=="Ready")].status}{end})"})
          .value_or("");
  const std::string name = pod.substr(0, pod.find(' '));
  return pod == name + " True,False" ? name : "";
}

// A namespace's admin may not grant the right to mark a pod as failed, so it is deleted, without
// the finalizer that waits for that mark.
Result<std::string> remove_lost_pod(const std::string& pod) {
  TESON_TRY_VOID(
      own_kubectl({"delete", "pod", pod, "--force", "--grace-period=0", "--wait=false"}));
  return own_kubectl({"patch", "pod", pod, "--type=strategic",
                      R"(--patch={"metadata":{"$deleteFromPrimitiveList/finalizers":)"
                      R"(["batch.kubernetes.io/job-tracking"]}})"});
}

}  // namespace

std::unique_ptr<Scheduler> kubernetes_scheduler(std::string job) {
  return std::make_unique<KubernetesScheduler>(std::move(job));
}

Result<bool> has_kubernetes_job(const std::string& name, const std::string& digest) {
  TESON_TRY(const std::string state, state_of(name));
  if (has_result(state)) return false;
  TESON_TRY(
      const std::string found,
      kubectl({"get", "job", name, "--output=jsonpath={.metadata.annotations.teson/digest}"}));
  if (found == digest) return true;
  return fail(ErrorKind::invalid,
              fmt::format("the Job '{0}' is running with other code, arguments or settings. Give "
                          "this run a name of its own (--set run.name=NAME; under `teson run`, "
                          "rename the script), or end that one (kubectl delete job {0})",
                          name));
}

Result<void> submit_kubernetes_job(const std::string& name, const KubernetesObjects& objects) {
  constexpr const char* common = "secret,service,serviceaccount";
  constexpr const char* rights = "role,rolebinding";
  TESON_TRY_VOID(make(name, common, objects.common));
  const auto has_rights = make(name, rights, objects.rights);
  if (!has_rights) {
    console::tell(fmt::format("teson: pods on bad or unreachable nodes will not be replaced: {}\n",
                              has_rights.error().message));
  }
  if (auto made = make(name, "job", objects.job); !made) {
    (void)kubectl({"delete", common, labels_of(name)});
    if (has_rights) (void)kubectl({"delete", rights, labels_of(name)});
    return Failure(std::move(made.error()));
  }
  TESON_TRY_VOID(give_to_job(name, common));
  return has_rights ? give_to_job(name, rights) : Result<void>();
}

Result<void> follow_kubernetes_job(const std::string& job, const std::stop_token& stop) {
  std::string told;
  const auto tell = [&told](const std::string& news) {
    if (news != told) console::tell(fmt::format("Kubernetes: {}\n", news));
    told = news;
  };
  std::string shown;  // the pod whose log was
  Instant undecided_at = now();
  for (Instant look = now(); !stop.stop_requested(); std::this_thread::sleep_for(stop_interval)) {
    if (now() < look) continue;
    look = now() + state_interval;
    const auto state = state_of(job);
    const auto pod = first_pod(job);
    if (!state || !pod) {
      // The cluster may be out of reach for a while.
      tell((!state ? state : pod).error().message);
      continue;
    }
    if (!has_result(*state)) undecided_at = now();
    const bool is_over = has_ended(*state) || now() > undecided_at + leftover_pods_wait;
    const std::string name = pod->substr(0, pod->find(' '));
    const bool is_new = !name.empty() && name != shown && pod->find(" Pending") == pod->npos;
    if (is_new && !shown.empty()) tell_if_out_of_memory(shown);
    if (is_new || pod->find(" Running") != pod->npos) {
      if (show_log(name, is_new ? "--tail=20" : "--since=1s", stop)) {
        shown = name;
        undecided_at = now();
        continue;
      }
      if (stop.stop_requested()) break;
      tell(fmt::format("no log of pod '{}' for now", name));
      if (!is_over) continue;
    }
    if (!is_over) {
      tell(pod->empty() ? fmt::format("Job {}, no pod yet", *state) : "pod " + *pod);
    } else if (state->find("Complete") != state->npos ||
               state->find("SuccessCriteriaMet") != state->npos) {
      return {};
    } else {
      return fail(ErrorKind::failed,
                  state->empty() ? fmt::format("Job '{}' was deleted", job)
                                 : fmt::format("Job '{}' has failed; its log above says why", job));
    }
  }
  return fail(ErrorKind::aborted, "asked to stop");
}

std::vector<std::string> pods_gone_before(std::string_view lines, std::string_view time) {
  std::vector<std::string> names;
  while (!lines.empty()) {
    const std::string_view line = take_line(lines);
    // Such times stand in the order of their letters.
    if (line.size() > time.size() + 1 && line[time.size()] == ' ' &&
        line.substr(0, time.size()) < time)
      names.emplace_back(line.substr(time.size() + 1));
  }
  return names;
}

std::optional<std::string> pod_memory_notice() {
  const char* const pod = std::getenv("POD");
  if (pod == nullptr || std::getenv(pods_job_variable) == nullptr) return std::nullopt;
  const auto last =
      own_kubectl({"get", "pod", pod,
                   "--output=jsonpath={range .status.initContainerStatuses[?(@.name==\"workers\")]}"
                   "{.lastState.terminated.reason} {.restartCount}{end}"});
  if (!last || !last->starts_with("OOMKilled ")) return std::nullopt;
  return fmt::format(
      "the workers of pod '{}' were killed because it ran out of memory (restart {}); if this "
      "repeats, delete the Job and raise memory in --limits",
      pod, last->substr(last->find(' ') + 1));
}

void LostPods::look(bool has_run) {
  const std::string job = variable(pods_job_variable), number = variable("JOB_COMPLETION_INDEX");
  if (has_run) run_seen_ = now();
  if (job.empty() || number.empty() || now() < next_) return;
  const bool lacks_run = now() >= run_seen_ + run_gone;
  if (number != "0" && !lacks_run) return;
  // A few pods are enough to look often.
  next_ = now() + (lacks_run && number.size() == 1 ? state_interval : lost_interval);
  const auto tell = [this](const std::string& news) {
    if (news != told_) fmt::print("teson host: {}\n", news);
    std::fflush(stdout);
    told_ = news;
  };
  if (const std::string first = number != "0" ? silent_first_pod(job) : ""; !first.empty()) {
    const auto said = remove_lost_pod(first);
    tell(fmt::format("the node of pod '{}' does not answer: {}", first,
                     said ? "it is replaced" : said.error().message));
  }
  const auto pods =
      own_kubectl({"get", "pods", fmt::format("--selector=batch.kubernetes.io/job-name={}", job),
                   "--field-selector=status.phase!=Failed,status.phase!=Succeeded",
                   "--output=jsonpath={range .items[?(@.metadata.deletionTimestamp)]}"
                   R"({.metadata.deletionTimestamp} {.metadata.name}{"\n"}{end})"});
  if (!pods) return tell("pods on lost machines are not replaced: " + pods.error().message);
  const std::string before =
      fmt::format("{:%FT%TZ}", fmt::gmtime(std::time(nullptr) - late_seconds));
  for (const std::string& pod : pods_gone_before(*pods, before)) {
    // Its machine is out of reach for the cluster, but not lost.
    if (pod == variable("POD")) continue;
    const auto said = remove_lost_pod(pod);
    tell(fmt::format("pod '{}' should have been gone for {} s: {}", pod, late_seconds,
                     said ? "it is replaced" : said.error().message));
  }
}

}  // namespace teson::hosts
// NOLINTEND(bugprone-suspicious-missing-comma)
