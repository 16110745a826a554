# The Rust tests that bound wall time. `make test` runs them in stages of their own, so that the load of other
# tests cannot make them fail. List a test if it asserts a duration, or if a delay of two seconds would fail it.

# These tests mostly wait, so many run at once.
TIMED_TESTS := \
    api_extensions::key_with_ttl_expires_after_restart \
    api_extensions::ttl_exact_session_expires_after_its_ttl \
    backups::restore_to_a_time_at_which_the_agents_server_was_paused_names_the_interval \
    client_agent_acl::client_agent_accepts_a_token_that_its_server_has_not_applied_yet \
    client_agent_faults::blocking_query_keeps_its_deadline_when_it_reaches_the_server_late \
    client_agent_faults::blocking_query_keeps_its_deadline_when_its_server_falls_silent_at_the_last_moment \
    client_agent_faults::blocking_query_keeps_its_deadline_when_its_server_is_killed \
    client_agent_faults::blocking_query_keeps_its_deadline_when_its_server_is_paused \
    client_agent_faults::client_agent_that_is_cut_off_ends_its_watches \
    client_agent_faults::client_agent_without_a_quorum_responds_like_a_server \
    client_agent_faults::late_response_is_used_although_the_agent_has_repeated_the_query \
    client_agent_faults::waiters_and_writes_survive_an_election \
    client_library::guard_says_why_its_lock_was_lost \
    client_library::locks_exclude_those_of_consuls_go_client \
    client_library::session_is_renewed_until_it_is_dropped \
    client_library::silent_server_is_reported_within_one_ttl \
    cluster::concurrent_removals_through_follower_are_serialized \
    commands::lock_diagnostics::lock_says_why_it_lost_its_lock \
    datacenters::failures::blocking_query_outlasts_a_short_cut \
    datacenters::failures::cut_is_noticed_and_forgotten_within_ten_seconds \
    datacenters::failures::refused_connections_fail_open_and_new_requests_at_once \
    datacenters::failures::remote_read_waits_for_a_leader_only_once_although_its_agent_changes_servers \
    datacenters::joining::datacenter_goes_when_its_last_server_leaves_and_returns_with_it \
    datacenters::joining::force_leave_retires_a_datacenter_everywhere_and_prune_forgets_it \
    datacenters::lookups::list_of_datacenters_and_nearest_n_follow_the_round_trip_time \
    datacenters::security::local_token_stays_in_the_origin_also_at_a_follower_that_has_not_applied_it \
    degraded_clusters::cluster_forms_and_fails_over_with_a_delay_of_300_ms \
    degraded_clusters::server_that_is_frozen_for_400_ms_each_second_is_promoted \
    direct_path::rate_limits_end_the_direct_path_without_failing_a_request \
    direct_path::stale_read_returns_old_data_while_its_servers_disk_is_stalled \
    direct_path::upstream_connection_stays_open_while_all_requests_take_the_direct_path \
    discovery_outages::discovery_max_stale_applies_to_reads_that_choose_no_mode \
    discovery_outages::last_result_ends_when_its_token_expires \
    discovery_outages::max_stale_bounds_catalog_and_health_reads_but_not_keys \
    discovery_outages::server_without_a_quorum_serves_cached_reads_of_services_only \
    expired_ttl_check_invalidates_its_session \
    expiry_timing::fair_lock_renewed_during_an_apply_stall_is_kept \
    expiry_timing::renewals_do_not_wait_for_the_leaders_apply_thread \
    fair_locks::renewal_does_not_grant_lock_to_next_waiter \
    fair_locks::waiter_outlives_its_ttl_without_log_writes \
    fair_locks::waiters_on_follower_outlive_their_ttl_and_the_leader \
    fleet::agent_of_a_full_server_renews_and_watches_over_a_connection_with_the_previous_key \
    fleet::agent_of_a_full_server_renews_while_uploads_occupy_its_only_connection \
    fleet::agent_of_a_large_cluster_keeps_its_connection_to_a_slow_server \
    fleet::requests_that_time_out_start_no_further_connection_attempts \
    identity::clone_of_a_client_agent_is_refused_and_does_not_keep_its_locks_alive \
    identity::clone_of_a_server_is_refused_and_the_original_keeps_its_place \
    identity::clone_of_a_single_server_is_refused \
    identity::join_command_does_not_admit_a_refused_clone \
    identity::older_clone_of_a_client_agent_does_not_displace_the_original \
    leader_election::follower_takes_over_after_session_destroy_and_lock_delay \
    list_deltas::watchers_with_equal_permissions_share_one_rendering_and_receive_deltas \
    lock_queues::plain_acquire_does_not_bypass_the_queue \
    lock_retries::shared_fair_lock_entry_keeps_its_position_when_the_first_request_leaves \
    locks::lock_delay_blocks_only_acquires_until_it_expires \
    observability::blocking_query_wait_does_not_count_as_slow \
    pipeline::renewal_of_expiring_session_fails_fast_on_full_disk \
    protocol_errors::pending_handshakes_time_out_and_are_limited \
    raft_kv_demo_compat::membership::removed_node_does_not_disrupt_cluster_and_can_rejoin \
    rejoin::server_has_left_when_leave_returns_and_tolerates_a_signal \
    rpc::rpc_timeout_aborts_the_handler_and_reports_unknown_outcome \
    rpc::shutdown_completes_running_rpcs_and_rejects_later_ones \
    sessions::every_agent_reports_remaining_session_and_lock_times \
    several_addresses::another_cluster_is_refused_at_the_start_and_at_a_failover \
    several_addresses::locks_and_watches_survive_a_paused_server \
    several_addresses::write_is_repeated_elsewhere_only_if_it_was_never_sent \
    single_faults::sessions_of_a_server_survive_six_seconds_without_a_network \
    streams::backoff_of_raft_streams_does_not_grow_with_each_ping_timeout \
    tests::http_transport::incomplete_http2_preface_or_headers_close_the_connection \
    tests::resource_limits::idle_connection_does_not_time_out \
    vanished_connections::blocking_query_on_a_silent_connection_keeps_its_deadline_while_other_connections_work \
    vanished_connections::holder_keeps_its_lock_over_new_connections_and_stops_when_the_server_is_silent \
    vanished_connections::holder_stops_and_waiter_and_watch_resume_after_the_servers_host_is_reset \
    vanished_connections::overdue_query_waits_behind_large_responses_on_a_slow_link \
    vanished_connections::server_closes_dead_connections_and_keeps_a_reader_that_pauses \
    voter_changes::agents_without_a_cluster_stop_without_waiting_for_a_leader \
    voter_changes::cluster_that_is_halved_keeps_its_quorum \
    voter_changes::follower_that_only_the_leader_cannot_reach_keeps_its_locks \
    watches::waiting_requests_fail_on_a_follower_without_a_leader \
    watches::waiting_requests_fail_on_a_former_leader

# These tests generate load themselves, so few run at once.
TIMED_LOAD_TESTS := \
    client_isolation::renewals_are_not_delayed_by_large_list_responses \
    command_costs::time_to_register_node_checks_does_not_multiply_with_the_services_of_the_node \
    datacenters::failures::no_request_fails_when_the_chosen_server_falls_silent \
    direct_path::agent_that_reaches_only_a_follower_fails_no_request_and_returns_to_the_direct_path \
    expiry_timing::session_expires_on_time_while_writers_saturate_a_slow_disk \
    mirror::cutover::cutover_under_load_loses_no_writes_or_locks \
    sessions::session_expires_on_time_under_write_overload \
    single_faults::follower_with_a_stalled_disk_serves_all_requests
