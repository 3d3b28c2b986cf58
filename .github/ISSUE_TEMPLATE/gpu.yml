name: GPU report
description: Tell us how geo-diloco does on your GPU. Reports that everything works help too.
title: "GPU report: "
body:
  - type: textarea
    id: report
    attributes:
      label: Report of geo-diloco bench device
      description: >-
        Run `geo-diloco bench device`, and paste the report at the end of its output. It takes about two minutes and
        downloads nothing. The report has no host names or paths. If your GPU is not used at all, also paste the
        `accelerator` line of `geo-diloco doctor`.
      render: text
    validations:
      required: true
  - type: textarea
    id: problem
    attributes:
      label: What went wrong, if anything
      description: Give the command, its `fit:` line and the error. Leave out invites, which grant access to a run.
