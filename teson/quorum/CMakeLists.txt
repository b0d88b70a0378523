teson_folder(quorum DEPENDS teson_net)
teson_unity_group(second uplink.cpp vote_test.cpp deal_test.cpp)
