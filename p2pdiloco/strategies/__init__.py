"""How learners are combined. `base.Strategy` is the interface, and `selection` picks one."""
