"""Opens what earlier releases have stored. No other package knows of those releases.

The core runs one protocol. An unfinished run of an earlier one goes on as a *successor*, the next
run of the same members, whose version 0 is the earlier run's newest model.

    run_file      drops the keys of run files that have gone
    old_spec      reads an old signed spec, for commands that only look at it
    old_log       reads the old models; `old_step` has the arithmetic of their merges
    old_files     lets `export` use an old directory as it is
    successor     signs the successor; `origin` chooses its model, and `labels` keeps the results
    run_files, local_files, input_record    convert the directory's other files
    tilde         finds a directory whose name 0.1.0 took literally
    lead          finds a member's model that was ahead of the owner's

The change of a directory to the next run is `storage/succession.py`, which knows no releases.
"""
