teson_folder(comm DEPENDS teson_net teson_profile)
teson_unity_group(second transport_test.cpp)
