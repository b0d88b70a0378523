"""The remaining runs of scripts that 24ba1a2f has stored."""

import s3
from harness import main
from python_test import needs
from stored_runs_test import resume, unpack


def a_loop_resumes_on_two_shards(case):
    unpack(case)
    resume(case, "loop-single", "sharded")


def sharded_trainers_resume(case):
    needs("trl")
    unpack(case)
    resume(case, "trainer-sharded", "sharded")
    resume(case, "grpo-sharded", "single")


def a_run_with_expert_parallelism_resumes(case):
    needs("transformers")
    unpack(case)
    resume(case, "experts-sharded", "sharded")


def a_run_resumes_from_its_bucket_alone(case):
    unpack(case)
    with s3.serve(case.folder) as store:
        for path in (case.folder / "bucket").rglob("*"):
            if path.is_file():
                store.put(str(path.relative_to(case.folder / "bucket")), path.read_bytes())
        sets = [f"checkpoint.dir={s3.URL}"]
        resume(case, "loop-bucket", "sharded", sets=sets, env=store.environment)


main(
    a_loop_resumes_on_two_shards,
    sharded_trainers_resume,
    a_run_with_expert_parallelism_resumes,
    a_run_resumes_from_its_bucket_alone,
)
