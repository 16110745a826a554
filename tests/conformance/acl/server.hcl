# Server configuration for the ACL scenarios.
acl {
  enabled        = true
  default_policy = "deny"
  tokens {
    initial_management = "c0ffee00-1111-4222-8333-444444444444"
    agent              = "c0ffee00-1111-4222-8333-444444444444"
  }
}
