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
      - alert: OverlaydServiceDown
        expr: count by (job, service) (overlayd_service_available == 0)
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "Service {{ $labels.service }} is down as seen from {{ $value }} hosts. Run overlayd service ps {{ $labels.service }}."}
      - alert: OverlaydServiceDegraded
        expr: max by (job, service) (sum without (state) (overlayd_service_backends{state=~"unhealthy|unreachable"})) unless on (job, service) overlayd_service_available == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Service {{ $labels.service }} has {{ $value }} failing backends. Run overlayd service ps {{ $labels.service }}."}
      - alert: OverlaydCrashLoop
        expr: sum by (job, service) (overlayd_container_crash_loops) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "Service {{ $labels.service }} has {{ $value }} containers that keep crashing. Run overlayd status."}
      - alert: OverlaydFailoverAtRisk
        expr: max by (job, service) (overlayd_service_critical_nodes) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "The standbys of service {{ $labels.service }} could not cover one more host failure. Run overlayd status."}
      - alert: OverlaydStandbyBroken
        expr: max by (job, service) (sum without (state) (overlayd_service_standbys{state=~"missing|failed|no_address"}))
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "Service {{ $labels.service }} has {{ $value }} standbys that cannot run. Run overlayd status."}
      - alert: OverlaydFailedOver
        expr: max by (job, service) (overlayd_service_standbys{state="running"}) > 0
        labels: {severity: info}
        annotations: {summary: "Service {{ $labels.service }} runs on {{ $value }} standbys. Run overlayd events --since 1h."}
      # Every host reports the excluded codes, and the rules above fire once for the cluster.
      - alert: OverlaydProblem
        expr: overlayd_problem_info{severity="error", code!~"members_down|service_down"}
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run overlayd status there."}
      - alert: OverlaydWarning
        expr: overlayd_problem_info{severity="warning", code!~"crash_loop|service_degraded|failover_at_risk|standby_missing|standby_failed"}
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} reports {{ $labels.code }}. Run overlayd status there."}
      # Covers hosts that Prometheus does not scrape.
      - alert: OverlaydProblemOnOtherHosts
        expr: max by (job, code) (overlayd_cluster_problem_hosts{severity="error"}) unless on (job, code) overlayd_problems
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "{{ $value }} hosts report {{ $labels.code }}. Run overlayd status on a manager."}
      - alert: OverlaydWarningOnOtherHosts
        expr: max by (job, code) (overlayd_cluster_problem_hosts{severity="warning"}) unless on (job, code) overlayd_problems
        for: 30m
        labels: {severity: warning}
        annotations: {summary: "{{ $value }} hosts report {{ $labels.code }}. Run overlayd status on a manager."}
      # Members that are down have their own rule.
      - alert: OverlaydReportsMissing
        expr: overlayd_cluster_reports_missing{reason="unreachable"} > ignoring (reason, state) overlayd_cluster_members{state="down"}
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "Some live hosts do not report their problems to {{ $labels.instance }}. Run overlayd status there."}
      - alert: OverlaydNotJoined
        expr: overlayd_node_joined == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The agent on {{ $labels.instance }} is not in a cluster. Run overlayd status there."}
      - alert: OverlaydMaintenanceNotEnded
        expr: max by (job, code) (overlayd_problems{code=~"node_drained|backend_drained|backend_zero_weight|network_watched"})
        for: 4h
        labels: {severity: info}
        annotations: {summary: "{{ $labels.code }} has lasted for 4 hours. overlayd status shows how to undo it."}
      - alert: OverlaydJoinPending
        expr: overlayd_problems{code="join_pending"}
        for: 2m
        labels: {severity: info}
        annotations: {summary: "A host is waiting for approval at {{ $labels.instance }}. Run overlayd status there."}
      - alert: OverlaydIsolationChanged
        expr: max by (job, network) (changes(overlayd_network_isolated[15m])) > 0
        labels: {severity: info}
        annotations: {summary: "Default deny was turned on or off for network {{ $labels.network }}. Run overlayd policy ls."}
      - alert: OverlaydPoliciesChanged
        expr: max by (job, network) (changes(overlayd_network_policies[15m])) > 0
        labels: {severity: info}
        annotations: {summary: "Policies were added to or removed from network {{ $labels.network }}. Run overlayd policy ls."}
      - alert: OverlaydServiceMoved
        expr: count by (job, service) (group by (job, service, node) (max_over_time(overlayd_service_pinned[15m]))) > 1
        labels: {severity: info}
        annotations: {summary: "Service {{ $labels.service }} was pinned to another node. Run overlayd events --since 1h."}
      - alert: OverlaydSettingChanged
        expr: count by (job, setting) (group by (job, setting, value) (max_over_time(overlayd_cluster_setting_info[15m]))) > 1
        labels: {severity: info}
        annotations: {summary: "The cluster setting {{ $labels.setting }} was changed. Run overlayd events --since 1h."}
      - alert: OverlaydRecoveryKeyOnHost
        expr: overlayd_problems{code="recovery_key_here"}
        for: 24h
        labels: {severity: info}
        annotations: {summary: "The recovery key is still stored on {{ $labels.instance }}. Move it to offline storage."}
      - alert: OverlaydMixedVersions
        expr: count by (job) (group by (job, version) (overlayd_build_info)) > 1
        for: 24h
        labels: {severity: info}
        annotations: {summary: "Hosts run {{ $value }} versions of overlayd. overlayd status names them."}
