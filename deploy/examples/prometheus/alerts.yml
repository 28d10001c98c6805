groups:
  - name: overlayd
    rules:
      - alert: OverlaydAgentDead
        expr: up{job="overlayd"} == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "The agent on {{ $labels.instance }} does not respond. Existing traffic continues, but no endpoint can start there."}
      - alert: OverlaydOutOfSync
        expr: overlayd_data_plane_in_sync == 0 or overlayd_data_plane_pass_seconds > 30
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "The data plane on {{ $labels.instance }} differs from the desired state. Run overlayd status there."}
      - alert: OverlaydMembersDown
        expr: max by (job) (overlayd_cluster_members{state="down"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} hosts are unreachable. overlayd node ls names them."}
      - alert: OverlaydRecordsDiffer
        expr: overlayd_cluster_members_differing > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The records on {{ $labels.instance }} differ from those on {{ $value }} other hosts. Check the network between them."}
      # OverlaydMembersDown reports members_down once for the cluster, not once for each host.
      - alert: OverlaydProblem
        expr: overlayd_problem_info{severity="error", code!="members_down"}
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run overlayd status there."}
      # The second term covers 0.1.0 agents, which report no severity.
      - alert: OverlaydWarning
        expr: overlayd_problem_info{severity="warning"} or (overlayd_problems unless on (job, instance, code) overlayd_problem_info)
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run overlayd status there."}
