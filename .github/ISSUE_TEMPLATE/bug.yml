name: Bug
description: Something fails or misleads, or you have a report of a GPU or a Mac.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        **Do not paste an invite, a relay's ticket or a key file**: whoever has one can use it.
        Logs and `doctor` may also show your addresses, your paths, and an example of your data.
        Report a vulnerability privately, as SECURITY.md says.
  - type: textarea
    id: what
    attributes:
      label: What happened
      description: The commands that you typed, what they printed, and what you expected.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `p2pdiloco --version`, and the commit if it is no release.
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Output of `p2pdiloco doctor`
      description: >-
        Run it on the machine that has the problem. For a GPU or a Mac, add the report that
        `p2pdiloco doctor --device` writes.
      render: text
    validations:
      required: true
  - type: textarea
    id: run
    attributes:
      label: Run file and log
      description: The run's TOML file if you own the run, and the last lines of activity.log, whose path the command prints.
      render: text
