"""The `TaskDefinition` of each built-in task. A daemon imports these, so they import no torch."""
