# Configuration of the server that scripts/openapi-test starts.

# Generated requests use arbitrary `index` and `wait` values. These settings end every blocking query and every wait in a
# lock queue almost at once.
default_query_time = "10ms"
max_query_time     = "10ms"

# Adds the author fields to reads with `?explain`.
audit {
  modified_by = true
}

acl {
  enabled        = true
  default_policy = "deny"
  tokens {
    initial_management = "c0ffee00-1111-4222-8333-444444444444"
  }
}
