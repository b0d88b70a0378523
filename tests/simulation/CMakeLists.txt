# Whole jobs in simulations, a seed each: some in every test run, many fresh ones in the soak, which also shows that they find
# bugs that are planted for them.
add_executable(teson_simulated_jobs simulated_jobs.cpp blocking_fabric.cpp coincidences.cpp controllers.cpp job_scenario.cpp large_job.cpp memory_sockets.cpp miscomputing.cpp resizes.cpp run_checks.cpp scripted_job.cpp
  slowness.cpp small_config.cpp small_engine.cpp small_front.cpp small_script.cpp strikes.cpp torchrun_job.cpp)
teson_unity(teson_simulated_jobs)
target_link_libraries(teson_simulated_jobs PRIVATE teson_sim teson_worker teson_torchrun teson::compile)
foreach(call accept4 close epoll_ctl getsockopt poll readv recv send sendmsg)
  target_link_options(teson_simulated_jobs PRIVATE "LINKER:--wrap=${call}")  # memory_sockets.h
endforeach()
set(seeds 90)
if(TESON_SANITIZE)
  set(seeds 10)
endif()
add_test(NAME jobs_simulated COMMAND teson_simulated_jobs --seeds ${seeds})
add_test(NAME jobs_simulated_twice COMMAND teson_simulated_jobs --seeds 5 --first 1000 --twice)
math(EXPR seeds "${seeds} * 3 / 5")
add_test(NAME jobs_simulated.scripted COMMAND teson_simulated_jobs --scripted --seeds ${seeds})
add_test(NAME jobs_simulated.replicated COMMAND teson_simulated_jobs --replicated --seeds 30)
add_test(NAME jobs_simulated.torchrun COMMAND teson_simulated_jobs --torchrun --seeds 10)
add_test(NAME jobs_simulated.controllers COMMAND teson_simulated_jobs --controllers --seeds 10)
set_tests_properties(jobs_simulated jobs_simulated.controllers jobs_simulated_twice jobs_simulated.scripted jobs_simulated.torchrun
  jobs_simulated.replicated PROPERTIES LABELS sim TIMEOUT ${teson_hang_seconds})
# A restarted lighthouse refuses a worker whose expulsion the controller has not heard of.
set(seeds 256668316468373 256668316469043)
# Every replica's first start is on a broken host, while spares stand by.
list(APPEND seeds 233536255951653 233536255952126)
# The only spare is unhealthy.
list(APPEND seeds 719300450266)
# A replacement is placed while another replica is half dead.
list(APPEND seeds 208445799858395)
# A drain is accepted while a lost host is still counted.
list(APPEND seeds 81593977668256)
# The step reports of an added replica overtake those of the steps before.
list(APPEND seeds 91263439)
# All replicas are stranded after scaling up onto broken hosts, but one would fit on the others.
list(APPEND seeds 7261585)
# Audits of two hosts tie four times before the spare takes part.
list(APPEND seeds 7261974)
# A spare arrives while two hosts are tied, and one of them would finish the run alone.
list(APPEND seeds 64929905608176 30909153100421)
# The same, but the faulty one would be migrated before the next audit.
list(APPEND seeds 64929905608916)
# A suspended controller is continued and killed before it reads a report, and the run is elastic.
list(APPEND seeds 15020958013521)
# All hosts count as unhealthy, and only the two that joined first are broken.
list(APPEND seeds 26122600008817)
# Ctrl-C arrives as the last workers die, and the only replacement waits for a second one.
list(APPEND seeds 1798702274)
# A host of the only replica breaks while the only spare is drained.
list(APPEND seeds 270104720392)
# A worker is cut off in a long pass, shortly before it would count as hung.
list(APPEND seeds 9500007)
foreach(seed ${seeds})
  add_test(NAME jobs_simulated.${seed} COMMAND teson_simulated_jobs --seeds 1 --first ${seed})
endforeach()
# Scripts. All pause for a minute, and one is done a moment before the others.
set(seeds 22)
# The same, while a late worker waits for them all.
list(APPEND seeds 26122700006786)
# An epoch ends during such a pause.
list(APPEND seeds 70)
# Learners are admitted in an epoch whose record has committed a step.
list(APPEND seeds 17)
# The records of some steps are lost with a controller.
list(APPEND seeds 258)
# A checkpoint is damaged after a worker has chosen it, and before the script reads it.
list(APPEND seeds 26122760003906)
# During a tie, one replica is late twice, and the other would finish alone.
list(APPEND seeds 26122760004027)
# Only replicas on the host that miscomputes take part in the last audit.
list(APPEND seeds 26122794003197)
# The replicas on the healthy host arrive late, differ from the leader, and are given up.
list(APPEND seeds 26122902000584)
# A replacement computes another gradient; a worker spins.
list(APPEND seeds 135 146)
# The replacement for the only kill refuses, which is a second failure.
list(APPEND seeds 26123052001662)
# The only replica that survives three kills is still a follower.
list(APPEND seeds 270104100875)
# The first replica is late, so another one leads while three are killed.
list(APPEND seeds 731)
# The script ends before its members are killed.
list(APPEND seeds 270104200304)
# Many items come before the first step is committed.
list(APPEND seeds 270104300676)
# The leader is asked to leave while an added replica follows it.
list(APPEND seeds 913)
# An earlier session has remembered all hosts as bad, and only some of them are.
list(APPEND seeds 7471140)
# A worker spins right after a first step that blocking connections have made long.
list(APPEND seeds 270105010902)
# The controller dies after a rollback has set the only checkpoint aside.
list(APPEND seeds 270108100748)
# The report of a worker that is expelled for a hang overtakes that of the lighthouse.
list(APPEND seeds 270108800047)
# The leader dies while a replica that has started late follows it.
list(APPEND seeds 270109150236)
foreach(seed ${seeds})
  add_test(NAME jobs_simulated.scripted.${seed} COMMAND teson_simulated_jobs --scripted --seeds 1 --first ${seed})
endforeach()
# After a rollback, a replicated actor needs fewer empty steps than before.
add_test(NAME jobs_simulated.replicated.270104810552 COMMAND teson_simulated_jobs --replicated --seeds 1 --first 270104810552)
# One host is broken, one is sick, and the workers of the third are killed three times.
add_test(NAME jobs_simulated.replicated.9200377 COMMAND teson_simulated_jobs --replicated --seeds 1 --first 9200377)
# The nodes are killed before they have removed an old snapshot.
# A host that was found faulty long ago trains again, and another host hangs.
add_test(NAME jobs_simulated.torchrun.270104102765 COMMAND teson_simulated_jobs --torchrun --seeds 1 --first 270104102765)
add_test(NAME jobs_simulated.torchrun.951231033011 COMMAND teson_simulated_jobs --torchrun --seeds 1 --first 951231033011)
# More than the handshakes that a listener allows to strangers.
add_test(NAME jobs_simulated.128_replicas COMMAND teson_simulated_jobs --seeds 1 --replicas 128)
add_test(NAME jobs_simulated_256_replicas COMMAND teson_simulated_jobs --seeds 1 --replicas 256)
set_tests_properties(jobs_simulated_256_replicas PROPERTIES LABELS soak TIMEOUT 7200)
add_test(NAME jobs_simulated_restart_of_256_nodes
  COMMAND ${Python3_EXECUTABLE} -B ${CMAKE_CURRENT_SOURCE_DIR}/restart_scaling.py $<TARGET_FILE:teson_simulated_jobs> 256)
set_tests_properties(jobs_simulated_restart_of_256_nodes PROPERTIES LABELS soak TIMEOUT 7200)
add_test(NAME jobs_simulated.restart_of_48_nodes
  COMMAND ${Python3_EXECUTABLE} -B ${CMAKE_CURRENT_SOURCE_DIR}/restart_scaling.py $<TARGET_FILE:teson_simulated_jobs> 48)
set_tests_properties(jobs_simulated.restart_of_48_nodes PROPERTIES LABELS sim TIMEOUT ${teson_hang_seconds})
# These are the counts of `make soak ALL=1`; see teson/actor/testing/soak.h.
add_test(NAME jobs_simulated_soak COMMAND teson_simulated_jobs --soak --seeds 4000)
add_test(NAME jobs_simulated_scripted_soak COMMAND teson_simulated_jobs --scripted --soak --seeds 1200)
add_test(NAME jobs_simulated_replicated_soak COMMAND teson_simulated_jobs --replicated --soak --seeds 600)
add_test(NAME jobs_simulated_torchrun_soak COMMAND teson_simulated_jobs --torchrun --soak --seeds 400)
add_test(NAME jobs_simulated_controllers_soak COMMAND teson_simulated_jobs --controllers --soak --seeds 600)
add_test(NAME jobs_simulated_scripted_controllers_soak COMMAND teson_simulated_jobs --controllers --scripted --soak --seeds 300)
add_test(NAME jobs_planted_bugs COMMAND ${Python3_EXECUTABLE} -B ${CMAKE_CURRENT_SOURCE_DIR}/planted_bugs.py ${CMAKE_BINARY_DIR})
set_tests_properties(jobs_simulated_soak jobs_simulated_scripted_soak jobs_simulated_torchrun_soak jobs_planted_bugs
  jobs_simulated_controllers_soak jobs_simulated_scripted_controllers_soak jobs_simulated_replicated_soak
  PROPERTIES LABELS soak TIMEOUT 7200)
