"""The hooks route: a module runs eagerly, and module hooks shard it (docs/guides/own_model.md)."""
