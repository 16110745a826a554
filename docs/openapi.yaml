# crates/lictor-http/src/tests/openapi.rs compares the paths and methods with the route table. It expects paths at an
# indentation of two spaces and methods at four. `make openapi` tests the rest against a running server.
openapi: 3.1.0

info:
  title: Lictor HTTP API
  version: "1"
  description: |
    This document describes Lictor's KV store, sessions, transactions and locks, and its extensions to Consul's API.
    The KV, session and transaction endpoints are compatible with Consul. Endpoints, parameters and fields marked
    *extension* exist only in Lictor. `docs/reference/compatibility.md` lists the Consul endpoints that are not described
    here, such as those of the catalog and the agent. Limits are given with their default values.
    `docs/reference/stability.md` says which extensions are stable and which are experimental.

    ## Paths and methods

    * A path parameter extends to the end of the path, so a key or lock name can contain `/`, encoded or not.
    * A path with repeated slashes or with `.` or `..` segments is redirected to its clean form with 307, which preserves the
      method and the body. `/v1/kv` and similar paths are redirected to the path with a trailing slash. A
      recursive delete with such segments gets 400 instead, even if they are percent-encoded.
    * A path with an unprintable character or a malformed escape gets 400.
    * `OPTIONS` gets 200. Any other method that a path does not support, including `HEAD`, gets 405. Both responses have an
      `Allow` header.
    * The request line and headers are limited to 64 KiB. A larger request gets 414 or 431.

    ## Parameters and bodies

    * A *flag* is set by its presence and its value is ignored: `?recurse=false` means the same as `?recurse`.
    * Unknown query parameters are ignored. If a parameter that takes one value is repeated, the first value is used.
    * A write gets 400 if it has `ttl`, `queue` or `purge` and its endpoint does not support that. So does a write to keys
      that has a parameter of a KV read, such as `match` or `limit`.
    * An empty `index`, `wait`, `max_stale`, `dc`, `from`, `access` or `accessor` counts as absent, as does any empty
      parameter under `/mod/v2`.
    * As in Consul, a query string with an unescaped `;` or a malformed escape gets 500 with an empty body.
    * Namespaces and partitions are Consul Enterprise features. The KV, session and lock endpoints under `/v1` reject `ns`,
      `partition`, `X-Consul-Namespace` and `X-Consul-Partition` with 400. Transactions ignore them.
    * Endpoints with consistency modes reject a `Cache-Control` header with 400 if its `max-age` or `stale-if-error` is not a
      number of seconds. The header has no other effect on these endpoints.
    * A JSON body is decoded regardless of `Content-Type`. Field names are case-insensitive and `null` counts as absent,
      except where a schema states otherwise. An integer cannot have a decimal point.
    * Indexes and flags are unsigned 64-bit integers, which a JavaScript number cannot always represent exactly.

    ## Responses

    * Responses have the headers `X-Consul-Default-ACL-Policy` (`allow` or `deny`) and `Vary: Accept-Encoding`. Redirects
      and responses to invalid paths have neither.
    * If `Accept-Encoding` lists `gzip`, a body of 1,400 bytes or more is sent with `Content-Encoding: gzip`. Event
      streams are not compressed.
    * Errors under `/v1` are plain text. **As in Consul, many invalid requests get 500 rather than 400**, so a client should
      not retry every 500.

    ## Consistency modes

    A read is linearizable by default, and relies on the leader's lease. `consistent` makes the leader confirm its
    leadership with a quorum instead. `stale` reads the local state of any server, even without a leader.

    ## Blocking queries

    A read with `index` blocks until its result has changed since that index, or until `wait` expires. In both cases the
    response has the current result, and its `X-Consul-Index` is the `index` for the next request.

    ## Event streams (extension)

    A read that supports `index` responds with server-sent events if `text/event-stream` is the first type in `Accept` and
    `raw` is not set. See the `EventStream` schema.

servers:
  - url: http://127.0.0.1:8500

# A token is optional if ACLs are disabled. Otherwise a request without one uses the agent's default token or the anonymous
# token.
security:
  - {}
  - TokenHeader: []
  - BearerToken: []
  - TokenQuery: []

tags:
  - name: KV
    description: Keys, values and the locks that sessions hold on keys.
  - name: Sessions
    description: A session holds locks until it is destroyed, its TTL expires or one of its health checks fails.
  - name: Transactions
    description: Several operations that are applied atomically.
  - name: Locks
    description: The current state of KV locks and fair locks (extension).
  - name: Fair locks
    description: |
      Locks that are granted in order of arrival and need no session, and leader election on top of them (extension). The
      API is that of the modules of etcd 0.4. A request needs the `key` permission for the lock's name.
  - name: Operations
    description: Snapshots, log streaming, versions and ACL diagnostics.
  - name: Migration
    description: Operations that preserve the indexes and IDs of another cluster. `lictor mirror` uses them.

paths:
  /v1/kv/{key}:
    parameters:
      - name: key
        in: path
        required: true
        description: |
          The key. With `recurse` or `keys` it is a prefix, and the empty prefix (`/v1/kv/`) selects all
          keys. Otherwise an empty key gets 400.
        schema: {type: string}
        example: app/config
      - $ref: "#/components/parameters/dc"
      - $ref: "#/components/parameters/pretty"

    get:
      operationId: readKey
      tags: [KV]
      summary: Read a key, or list the keys under a prefix
      description: |
        | parameter | response |
        | --- | --- |
        | none | an array with one entry |
        | `raw` | the value itself |
        | `recurse` | the entries under the prefix, sorted by key |
        | `keys` | the keys under the prefix, sorted; takes precedence over `recurse` |
        | `count` | the number of entries that `recurse` or `keys` would return |
        | `changed` | the changes under the prefix since `index` |
        | `at` | the key or list as it was right after an index |
        | `history` | the versions of one key, newest first |
        | `deleted` | the deleted keys under the prefix that have retained versions |

        These combinations get 400:

        * `limit`, `after`, `reverse`, `count`, `match` or `changed` without `recurse` or `keys`, except as noted below
        * `changed` with `keys`, `limit`, `after`, `reverse`, `count` or `match`
        * `at`, `history`, `deleted` or `each` with one another, or without a retention rule

        Reading one key requires `key:read`. A list omits the keys that the token cannot read, and requires `key:list` on the
        prefix if `acl.enable_key_list_policy` is set.
      parameters:
        - name: raw
          in: query
          description: Returns the value of a single key without JSON or base64. Ignored for lists and with `novalue`.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: recurse
          in: query
          description: Returns all entries whose key starts with the prefix.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: keys
          in: query
          description: Returns only the keys that start with the prefix.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: separator
          in: query
          description: |
            With `keys`, truncates each key after the first separator that follows the prefix, and removes duplicates. As in
            Consul, the spelling `seperator` is also accepted.
          schema: {type: string}
          example: /
        - name: limit
          in: query
          description: Extension. The maximum number of entries. If more may follow, the response has `X-Lictor-Next`.
          schema: {type: integer, minimum: 1, maximum: 1000000}
        - name: after
          in: query
          description: Extension. Starts the list after this key, which need not exist.
          schema: {type: string}
        - name: match
          in: query
          description: |
            Extension. Returns only the keys that match this glob as a whole, including the prefix. `*` matches any sequence
            and `?` any character, both except `/`. `**` matches any sequence. `[a-z]` and `[!a-z]` are character classes,
            and `\` escapes the next character. The limit is 256 bytes.

            One request tests at most 100,000 keys. A page can therefore be short or empty and still have `X-Lictor-Next`.
          schema: {type: string, maxLength: 256}
        - name: reverse
          in: query
          description: Extension. Lists keys in descending order.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: count
          in: query
          description: Extension. Returns only the number of entries.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: explain
          in: query
          description: |
            Extension. Adds the holder's fencing token to each locked entry, and the author and time of the last write if
            `audit.modified_by` recorded them.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: at
          in: query
          description: Extension. Reads the state right after this index. A future index, or `index` as well, gets 400.
          schema: {$ref: "#/components/schemas/Uint64"}
        - name: history
          in: query
          description: Extension. Returns the versions of one key. Accepts `limit`, and an index as `after`.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: deleted
          in: query
          description: Extension. Lists the deleted keys under the prefix. Accepts the parameters of a list.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: each
          in: query
          description: Extension. With `changed`, returns every version. Accepts `limit`, which never splits a transaction.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/novalue"
        - $ref: "#/components/parameters/changed"
        - $ref: "#/components/parameters/position"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
      responses:
        "200":
          description: The result. With an extension parameter, an empty list is `[]` rather than 404, except with `at` alone.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
            X-Lictor-Next: {$ref: "#/components/headers/X-Lictor-Next"}
            X-Lictor-Floor: {$ref: "#/components/headers/X-Lictor-Floor"}
            X-Lictor-Full: {$ref: "#/components/headers/X-Lictor-Full"}
            X-Lictor-Position: {$ref: "#/components/headers/X-Lictor-Position"}
            X-Content-Type-Options:
              description: Sent with `raw`, so that a browser does not interpret the value.
              schema: {type: string, const: nosniff}
            Content-Security-Policy:
              description: Sent with `raw`.
              schema: {type: string, const: sandbox}
          content:
            application/json:
              schema:
                anyOf:
                  - $ref: "#/components/schemas/KvEntriesOrChanges"
                  - title: Keys
                    type: array
                    items: {type: string}
                  - title: Count
                    type: object
                    required: [Count]
                    additionalProperties: false
                    properties:
                      Count: {type: integer, minimum: 0}
              examples:
                key:
                  summary: GET /v1/kv/app/config
                  value: [{LockIndex: 0, Key: app/config, Flags: 0, Value: aGVsbG8=, CreateIndex: 9, ModifyIndex: 9}]
                keys:
                  summary: GET /v1/kv/app/?keys
                  value: [app/config, app/heartbeat]
                count:
                  summary: GET /v1/kv/app/?recurse&count
                  value: {Count: 2}
                changed:
                  summary: GET /v1/kv/jobs/?recurse&changed&index=12
                  value:
                    - {Key: jobs/a, Deleted: true, ModifyIndex: 13}
                    - {Prefix: jobs/old/, Deleted: true, ModifyIndex: 14}
            text/plain:
              schema:
                description: With `raw`, the bytes of the value, which need not be text.
              example: hello
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410":
          description: The index in `at` is below the floor of the retention rule.
          headers:
            X-Lictor-Floor: {$ref: "#/components/headers/X-Lictor-Floor"}
          content:
            text/plain:
              schema: {type: string}
        "404":
          description: |
            The key does not exist, or no readable key has the prefix. The body is empty. `/v1/kv/?keys` responds with `[]`
            instead.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    put:
      operationId: writeKey
      tags: [KV]
      summary: Write a key, or acquire or release its lock
      description: |
        Sets the key's value and flags. An acquire or release also sets both. Locks are advisory: a plain write to a locked
        key succeeds and keeps the lock. Requires `key:write`.

        These combinations get 400:

        * more than one of `cas`, `acquire` and `release`
        * `ttl` with `acquire` or `release`
        * `queue` without `acquire`

        As in Consul, a malformed `cas` or `flags` and an acquire with an unknown session get 500.
      parameters:
        - name: flags
          in: query
          description: A number that is stored with the key for the application's use. The default is 0.
          schema: {$ref: "#/components/schemas/Uint64"}
        - name: cas
          in: query
          description: Writes only if the key's `ModifyIndex` equals this value. 0 writes only if the key does not exist.
          schema: {$ref: "#/components/schemas/Uint64"}
        - name: acquire
          in: query
          description: |
            Acquires the key's lock for this session ID. The result is `false` if another session holds the lock, the key is
            in a lock-delay, or other sessions wait in its lock queue.
          schema: {type: string}
        - name: release
          in: query
          description: Releases the lock of this session ID, without a lock-delay. The result is `false` if it is not the holder.
          schema: {type: string}
        - name: queue
          in: query
          description: |
            Extension. With `acquire`, waits in the key's lock queue if the lock is not available. Waiters get the lock in
            order of arrival. The result is `true` once the session holds the lock, and `false` if `wait` expires first.

            A waiter is removed when its client disconnects, or when its session ends, which gets 500. If the client's server
            fails, the waiter keeps its position for 10 seconds, so that the client can repeat the request on another server.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/wait"
        - name: ttl
          in: query
          description: |
            Extension. Deletes the key after this time, from `1s` to 366 days (`8784h`). A later write replaces the TTL or, if
            it has no `ttl`, removes it. A leader change does not restart the TTL. A key can expire late but never early.
          schema: {$ref: "#/components/schemas/Duration"}
        - $ref: "#/components/parameters/explain"
        - $ref: "#/components/parameters/X-Lictor-Explain"
      requestBody:
        description: |
          The value, at most 512 KiB (`limits.kv_max_value_size`). A chunked body may exceed the limit by 64 KiB.
          The server ignores `Content-Type`.
        content:
          application/octet-stream:
            example: hello
      responses:
        "200":
          description: Whether the write was applied.
          headers:
            X-Lictor-Modify-Index: {$ref: "#/components/headers/X-Lictor-Modify-Index"}
            X-Lictor-Lock-Index: {$ref: "#/components/headers/X-Lictor-Lock-Index"}
            X-Lictor-Fencing-Token: {$ref: "#/components/headers/X-Lictor-Fencing-Token"}
            X-Lictor-Refused: {$ref: "#/components/headers/X-Lictor-Refused"}
          content:
            application/json:
              schema: {type: boolean}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    delete:
      operationId: deleteKey
      tags: [KV]
      summary: Delete a key, or all keys under a prefix
      description: Requires `key:write` on the key or, with `recurse`, on the whole prefix. Locked keys are deleted too.
      parameters:
        - name: recurse
          in: query
          description: Atomically deletes all keys that start with the prefix. With `cas`, the request gets 400.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: nohistory
          in: query
          description: |
            Extension. Purges each retention rule whose `MaxBytes` a recursive delete exceeds, instead of responding with 413.
            Requires `operator:write`.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: cas
          in: query
          description: Deletes only if the key's `ModifyIndex` equals this value. As in Consul, a malformed value gets 500.
          schema: {$ref: "#/components/schemas/Uint64"}
        - $ref: "#/components/parameters/explain"
        - $ref: "#/components/parameters/X-Lictor-Explain"
      responses:
        "200":
          description: "`false` if the key exists and `cas` does not match. Deleting a key that does not exist is `true`."
          headers:
            X-Lictor-Modify-Index: {$ref: "#/components/headers/X-Lictor-Modify-Index"}
            X-Lictor-Refused: {$ref: "#/components/headers/X-Lictor-Refused"}
          content:
            application/json:
              schema: {type: boolean}
              example: true
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/kv-usage/{prefix}:
    get:
      operationId: getKeyUsage
      tags: [KV]
      summary: Count the keys and bytes under each prefix (extension)
      description: Keys without `key:read` are not counted. No value is read.
      parameters:
        - name: prefix
          in: path
          required: true
          description: The prefix of the keys. The empty prefix (`/v1/kv-usage/`) selects all keys.
          schema: {type: string}
          example: app/
        - name: depth
          in: query
          description: The number of levels below the prefix to list. Each slash in a key ends a level.
          schema: {type: integer, minimum: 0, maximum: 16, default: 1}
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: Each prefix follows those under it. The last one is the requested prefix, unless it has no keys.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/KeyUsage"}
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/kv-retention/{prefix}:
    parameters:
      - name: prefix
        in: path
        required: true
        description: The prefix of the keys. The empty prefix (`/v1/kv-retention/`) selects all keys.
        schema: {type: string}
        example: app/
      - $ref: "#/components/parameters/dc"
      - $ref: "#/components/parameters/pretty"

    get:
      operationId: listRetentionRules
      tags: [KV]
      summary: List the retention rules that cover any key under a prefix (extension)
      description: Without `operator:read`, the list has only the rules under which the token can read some key. It never blocks.
      parameters:
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
      responses:
        "200":
          description: The rules, sorted by prefix.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Prefix, MaxAge, MaxBytes, Floor, Bytes]
                  additionalProperties: false
                  properties:
                    Prefix: {type: string}
                    MaxAge: {$ref: "#/components/schemas/Duration"}
                    MaxBytes: {$ref: "#/components/schemas/Uint64"}
                    Floor:
                      description: The oldest index at which the keys can be read.
                      $ref: "#/components/schemas/Uint64"
                    Bytes:
                      description: The size of the history. 0 unless the token has `operator:read` or can read all its keys.
                      $ref: "#/components/schemas/Uint64"
              example: [{Prefix: app/, MaxAge: 1h0m0s, MaxBytes: 67108864, Floor: 12, Bytes: 345}]
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    put:
      operationId: setRetentionRule
      tags: [KV]
      summary: Keep the history of the keys under a prefix, or purge it (extension)
      description: Creates a rule or changes its limits. Requires `operator:write`. A nested rule, or more than 256, gets 400.
      parameters:
        - name: purge
          in: query
          description: Discards the rule's history instead. The body is ignored.
          allowEmptyValue: true
          schema: {type: string, enum: ["", "true"]}
      requestBody:
        content:
          application/json:
            schema:
              type: object
              required: [MaxAge]
              additionalProperties: false
              properties:
                Prefix: {$ref: "#/components/schemas/Ignored"}
                Floor: {$ref: "#/components/schemas/Ignored"}
                Bytes: {$ref: "#/components/schemas/Ignored"}
                MaxAge:
                  description: How long a version is kept after it was replaced, from 1 second to 366 days.
                  $ref: "#/components/schemas/Duration"
                MaxBytes: {type: [integer, "null"], minimum: 1024, maximum: 68719476736, description: Defaults to the current limit or 64 MiB.}
            example: {MaxAge: 1h}
      responses:
        "200":
          description: Always `true`.
          content:
            application/json:
              schema: {type: boolean, const: true}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: With `purge`, no rule has this prefix.
          content:
            text/plain:
              schema: {type: string}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    delete:
      operationId: deleteRetentionRule
      tags: [KV]
      summary: Delete a retention rule and its history (extension)
      description: Requires `operator:write`. Succeeds even if the rule does not exist.
      responses:
        "200":
          description: Always `true`.
          content:
            application/json:
              schema: {type: boolean, const: true}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/kv-watch:
    get:
      operationId: watchKeys
      tags: [KV]
      summary: Read or watch several keys and prefixes (extension)
      description: |
        The request needs at least one `key` or `prefix`, and at most 64 in total. `X-Consul-Index` is the index of the last
        change to these keys and prefixes, so other writes do not wake a blocking query. Each key and prefix needs the same
        permission as a read from `/v1/kv`.
      parameters:
        - name: key
          in: query
          description: A key to read. Repeatable.
          schema:
            type: array
            maxItems: 64
            items: {type: string, minLength: 1}
          example: [app/config]
        - name: prefix
          in: query
          description: A prefix to list. Repeatable. The empty prefix selects all keys.
          schema:
            type: array
            maxItems: 64
            items: {type: string}
          example: [jobs/]
        - $ref: "#/components/parameters/novalue"
        - $ref: "#/components/parameters/changed"
        - $ref: "#/components/parameters/position"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The entries that exist, sorted by key and without duplicates. With `changed`, the changes since `index`.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
            X-Lictor-Full: {$ref: "#/components/headers/X-Lictor-Full"}
            X-Lictor-Position: {$ref: "#/components/headers/X-Lictor-Position"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/KvEntriesOrChanges"}
              example: [{LockIndex: 0, Key: app/config, Flags: 0, Value: aGVsbG8=, CreateIndex: 9, ModifyIndex: 9}]
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/create:
    put:
      operationId: createSession
      tags: [Sessions]
      summary: Create a session
      description: |
        Requires `session:write` on the session's node. As in Consul, the request gets 500 if `Behavior` or `TTL` is invalid,
        the node or a check is not registered, or a check is critical.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        description: At most 512 KiB. An empty body selects the defaults. A chunked body without `Content-Type` is ignored.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/SessionRequest"}
            example: {Name: worker, TTL: 30s}
      responses:
        "200":
          description: The session was created.
          content:
            application/json:
              schema:
                type: object
                required: [ID]
                additionalProperties: false
                properties:
                  ID: {$ref: "#/components/schemas/Uuid"}
              example: {ID: bc29edb0-9827-45a0-9080-0be06fd2677b}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/destroy/{id}:
    put:
      operationId: destroySession
      tags: [Sessions]
      summary: Destroy a session
      description: |
        Releases or deletes the keys that the session holds, according to its `Behavior`, and starts their lock-delay.
        More than 4,096 locks are released in several steps, and the server responds after the last one.
        Requires `session:write` on the session's node. Destroying a session that does not exist also succeeds.
      parameters:
        - $ref: "#/components/parameters/sessionId"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/renew/{id}:
    put:
      operationId: renewSession
      tags: [Sessions]
      summary: Renew a session
      description: Restarts the session's TTL. Requires `session:write` on the session's node.
      parameters:
        - $ref: "#/components/parameters/sessionId"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: An array with the renewed session.
          content:
            application/json:
              schema:
                type: array
                minItems: 1
                maxItems: 1
                items: {$ref: "#/components/schemas/Session"}
              examples:
                session: {$ref: "#/components/examples/Sessions"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404":
          description: The session has expired, was destroyed or never existed.
          content:
            text/plain:
              schema: {type: string}
              example: Session id '5f423562-aca1-43c3-a121-cb0eb2ea1cd3' not found
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/info/{id}:
    get:
      operationId: readSession
      tags: [Sessions]
      summary: Read a session
      description: Responds with an array of one session, or with `[]` if the session does not exist.
      parameters:
        - $ref: "#/components/parameters/sessionId"
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200": {$ref: "#/components/responses/Sessions"}
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/node/{node}:
    get:
      operationId: listNodeSessions
      tags: [Sessions]
      summary: List the sessions of a node
      parameters:
        - name: node
          in: path
          required: true
          description: The node's name, which is case-insensitive.
          schema: {type: string, minLength: 1}
          example: node-1
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200": {$ref: "#/components/responses/Sessions"}
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/ended:
    get:
      operationId: listSessionEndings
      tags: [Sessions]
      summary: List the sessions that ended recently, and why (extension)
      description: Endings without `session:read` on their node are omitted.
      parameters:
        - name: session
          in: query
          description: Selects the session with this ID. A malformed ID matches none.
          schema: {type: string}
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The endings, newest first.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/SessionEnding"}
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/session/list:
    get:
      operationId: listSessions
      tags: [Sessions]
      summary: List all sessions
      parameters:
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200": {$ref: "#/components/responses/Sessions"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/txn:
    put:
      operationId: applyTransaction
      tags: [Transactions]
      summary: Apply several operations atomically
      description: |
        Applies the operations in order and at one index. If any operation fails, none takes effect.

        A transaction without writes does not go through the Raft log. It supports the consistency modes but does not block,
        and its response has additional fields and headers.

        Each write or check needs the corresponding permission, and a denied operation is reported with 409. The results of
        reads are filtered by the token's permissions. Results are limited to 262,144 entries and 512 MiB.
      parameters:
        - name: nohistory
          in: query
          description: |
            Extension. Purges each retention rule whose `MaxBytes` a recursive delete exceeds, instead of responding with 413.
            Requires `operator:write`.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: |
          At most 128 operations (`limits.txn_max_ops`) and 512 KiB (`limits.txn_max_req_len`). A larger transaction gets 413.
        content:
          application/json:
            schema:
              type: array
              maxItems: 128
              items: {$ref: "#/components/schemas/TxnOperation"}
            example:
              - KV: {Verb: set, Key: app/mode, Value: MQ==}
              - KV: {Verb: get, Key: app/config}
      responses:
        "200":
          description: The transaction succeeded.
          headers:
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TxnResponse"}
              example:
                Results:
                  - KV: {LockIndex: 0, Key: app/mode, Flags: 0, Value: null, CreateIndex: 29, ModifyIndex: 29}
                  - KV: {LockIndex: 0, Key: app/config, Flags: 0, Value: aGVsbG8=, CreateIndex: 9, ModifyIndex: 9}
                Errors: null
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "409":
          description: An operation failed, was denied or is invalid, for example because of an unknown verb. Nothing changed.
          headers:
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/TxnResponse"}
              example:
                Results: null
                Errors: [{OpIndex: 0, What: 'failed to set key "app/mode", index is stale'}]
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks:
    get:
      operationId: listLocks
      tags: [Locks]
      summary: List KV locks, lock-delays and their waiters
      description: |
        Lists the held keys, ordered by session, and then the keys in a lock-delay. Keys without `key:read` are omitted. A
        change to any readable key, or to any lock queue or lock-delay, wakes a blocking query.
      parameters:
        - name: prefix
          in: query
          description: Selects the locks whose names start with this text.
          schema: {type: string}
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The locks.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/Lock"}
              example:
                - Key: app/lock
                  Session: bc29edb0-9827-45a0-9080-0be06fd2677b
                  LockDelay: 0
                  LockIndex: 1
                  ModifyIndex: 18
                  Waiting: []
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/ended:
    get:
      operationId: getLastHolder
      tags: [Locks]
      summary: Explain how the last holder of a lock ended (extension)
      description: The list is empty without `key:read`. `Name`, `Node` and `SessionEnding` need `session:read`.
      parameters:
        - name: key
          in: query
          required: true
          schema: {type: string, minLength: 1}
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The ending of the last holder, if it is known.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
          content:
            application/json:
              schema:
                type: array
                maxItems: 1
                items: {$ref: "#/components/schemas/LockEnding"}
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/locks/times:
    get:
      operationId: readRemainingTimes
      tags: [Locks]
      summary: Read the remaining time of sessions, lock-delays and fair locks
      description: |
        Returns the leader's timers. The request needs at least one `session`, `key` or `fair-lock`, and at most 256 distinct
        values in total. The response omits objects that do not exist, do not expire or are not readable with the token.
      parameters:
        - name: session
          in: query
          description: A session ID. Repeatable.
          schema: {$ref: "#/components/schemas/Strings"}
        - name: key
          in: query
          description: A key in a lock-delay. Repeatable.
          schema: {$ref: "#/components/schemas/Strings"}
          example: [app/lock]
        - name: fair-lock
          in: query
          description: The name of a fair lock. Repeatable.
          schema: {$ref: "#/components/schemas/Strings"}
          example: [report]
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The remaining times.
          content:
            application/json:
              schema:
                type: object
                required: [Sessions, LockDelays, FairLocks]
                additionalProperties: false
                properties:
                  Sessions: {$ref: "#/components/schemas/RemainingTimes"}
                  LockDelays: {$ref: "#/components/schemas/RemainingTimes"}
                  FairLocks: {$ref: "#/components/schemas/RemainingTimes"}
              example:
                Sessions: {d94ee6c9-d096-4b66-bbcb-9a25cd80a810: 3599679}
                LockDelays: {app/lock: 14927}
                FairLocks: {report: 59982}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/fair-locks:
    get:
      operationId: listFairLocks
      tags: [Locks]
      summary: List the holders and waiters of all fair locks
      description: Entries are ordered by lock name and queue position. Locks without `key:read` on their name are omitted.
      parameters:
        - name: prefix
          in: query
          description: Selects the locks whose names start with this text.
          schema: {type: string}
        - $ref: "#/components/parameters/index"
        - $ref: "#/components/parameters/wait"
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/Last-Event-ID"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The queue entries.
          headers:
            X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
            X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
          content:
            application/json:
              schema:
                type: array
                items: {$ref: "#/components/schemas/FairLockEntry"}
              example: [{Name: report, Index: 22, Value: worker-1, TTL: 60, Holds: true}]
            text/event-stream:
              schema: {$ref: "#/components/schemas/EventStream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /mod/v2/lock/{lock}:
    parameters:
      - name: lock
        in: path
        required: true
        description: The lock's name.
        schema: {type: string, minLength: 1}
        example: report

    get:
      operationId: readFairLock
      tags: [Fair locks]
      summary: Read the holder of a fair lock
      parameters:
        - name: field
          in: query
          description: The property of the holder to return. Any other value gets error 209 if the lock is held.
          schema: {type: string, enum: [value, index], default: value}
      responses:
        "200": {$ref: "#/components/responses/FairLockHolder"}
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/EtcdNotFound"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}

    post:
      operationId: acquireFairLock
      tags: [Fair locks]
      summary: Acquire a fair lock
      description: |
        Adds an entry to the lock's queue and responds when the entry holds the lock. If an entry with the same `value`
        exists, the request renews that entry or waits for it instead. A waiting entry gets the longest `ttl` of its requests.

        A waiter stays in the queue while its request is open, even for longer than `ttl`, and is removed when the client
        disconnects. If the client's server fails, the waiter keeps its position for `ttl` seconds (60 if `ttl` is 0), so
        that the client can repeat the request with the same `value` on another server.
      parameters:
        - $ref: "#/components/parameters/fairLockTtl"
        - $ref: "#/components/parameters/fairLockTimeout"
        - $ref: "#/components/parameters/fairLockValue"
      requestBody:
        description: The same parameters as a form of at most 64 KiB. The form takes precedence over the query.
        content:
          application/x-www-form-urlencoded:
            schema: {$ref: "#/components/schemas/AcquireForm"}
          multipart/form-data:
            schema: {$ref: "#/components/schemas/AcquireForm"}
      responses:
        "200": {$ref: "#/components/responses/FairLockGranted"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    put:
      operationId: renewFairLock
      tags: [Fair locks]
      summary: Renew the holder or a waiter of a fair lock
      description: |
        Sets a new TTL for the entry with the given `index` or `value`. One of the two is required. With both, the entry with
        that index also gets that value. The TTL of a waiting entry is never shortened.
      parameters:
        - $ref: "#/components/parameters/fairLockTtl"
        - $ref: "#/components/parameters/fairLockIndex"
        - $ref: "#/components/parameters/fairLockValue"
      requestBody:
        description: The same parameters as a form of at most 64 KiB. The form takes precedence over the query.
        content:
          application/x-www-form-urlencoded:
            schema: {$ref: "#/components/schemas/RenewForm"}
          multipart/form-data:
            schema: {$ref: "#/components/schemas/RenewForm"}
      responses:
        "200": {$ref: "#/components/responses/FairLockUpdated"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/EtcdNotFound"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "412":
          description: Error 105. Another entry in the queue already has the requested value.
          headers:
            X-Etcd-Index: {$ref: "#/components/headers/X-Etcd-Index"}
          content:
            application/json:
              schema: {$ref: "#/components/schemas/EtcdError"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    delete:
      operationId: releaseFairLock
      tags: [Fair locks]
      summary: Release a fair lock, or remove a waiter
      description: Removes an entry from the queue. Exactly one of `index` and `value` is required.
      parameters:
        - $ref: "#/components/parameters/fairLockIndex"
        - $ref: "#/components/parameters/fairLockValue"
      responses:
        "200": {$ref: "#/components/responses/FairLockUpdated"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/EtcdNotFound"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /mod/v2/leader/{election}:
    parameters:
      - name: election
        in: path
        required: true
        description: The election's name. An election is the fair lock of the same name, with each candidate's name as its value.
        schema: {type: string, minLength: 1}
        example: orders

    get:
      operationId: readElectionLeader
      tags: [Fair locks]
      summary: Read the leader of an election
      responses:
        "200": {$ref: "#/components/responses/FairLockHolder"}
        "307": {$ref: "#/components/responses/ReadRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/EtcdNotFound"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}

    put:
      operationId: campaign
      tags: [Fair locks]
      summary: Become the leader of an election, or renew the leadership
      description: Waits while another candidate is the leader. If this candidate is the leader already, renews its TTL.
      parameters:
        - name: name
          in: query
          description: The candidate's name. Required in the query or in the form.
          schema: {type: string}
          example: worker-1
        - $ref: "#/components/parameters/fairLockTtl"
        - $ref: "#/components/parameters/fairLockTimeout"
      requestBody:
        description: The same parameters as a form of at most 64 KiB. The form takes precedence over the query.
        content:
          application/x-www-form-urlencoded:
            schema: {$ref: "#/components/schemas/CampaignForm"}
          multipart/form-data:
            schema: {$ref: "#/components/schemas/CampaignForm"}
      responses:
        "200": {$ref: "#/components/responses/FairLockGranted"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    delete:
      operationId: resign
      tags: [Fair locks]
      summary: Resign the leadership, or withdraw a candidate
      parameters:
        - name: name
          in: query
          required: true
          description: The candidate's name.
          schema: {type: string, minLength: 1}
          example: worker-1
      responses:
        "200": {$ref: "#/components/responses/FairLockUpdated"}
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/EtcdBadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/EtcdNotFound"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/EtcdServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/snapshot:
    parameters:
      - $ref: "#/components/parameters/dc"

    get:
      operationId: saveSnapshot
      tags: [Operations]
      summary: Save a snapshot, or stream the Raft log
      description: Requires `acl:write`, because snapshots and the log contain token secrets. `from` and `cluster` get 400 without `log`.
      parameters:
        - name: log
          in: query
          description: Extension. Streams committed Raft entries instead of a snapshot, until the client disconnects.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - name: from
          in: query
          description: Extension. With `log`, resumes after this Raft index. By default the stream starts at the end of the log.
          schema: {$ref: "#/components/schemas/Uint64"}
        - name: cluster
          in: query
          description: Extension. With `log`, the response is 410 unless this is the `ClusterID` of `/v1/operator/backup`.
          schema: {type: string}
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
      responses:
        "200":
          description: |
            A snapshot as a gzip-compressed tar archive. With `log`, the line `LICTOR-LOG 4` followed by the binary records
            that `crates/lictor-archive/src/backup_log.rs` specifies; this response has none of the headers below.
          headers:
            X-Consul-Index:
              description: The snapshot's index.
              schema: {type: integer, minimum: 1}
            X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
            X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
            X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
          content:
            application/x-gzip: {}
            application/octet-stream: {}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "410":
          description: The server's log does not contain the entry `from`, or the next entry is a restore or raises the indexes.
          content:
            text/plain:
              schema: {type: string}
              example: cannot resume the log stream from the requested index; save a new snapshot
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

    put:
      operationId: restoreSnapshot
      tags: [Operations]
      summary: Restore a snapshot
      description: |
        Replaces the cluster's state. Requires `acl:write`. An invalid snapshot gets 500 and leaves the state unchanged. A
        request with `stale` also gets 500.
      requestBody:
        required: true
        description: A snapshot that Lictor or Consul saved.
        content:
          application/octet-stream: {}
      responses:
        "200":
          description: The snapshot was restored. The body is empty.
          content:
            application/octet-stream: {}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/operator/backup:
    get:
      operationId: readBackupSource
      tags: [Operations]
      summary: Read the ID under which the backups of this cluster are stored (extension)
      description: Requires `acl:write`, as a snapshot does.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The ID that the cluster got when it was bootstrapped or recovered.
          content:
            application/json:
              schema:
                type: object
                required: [ClusterID]
                properties:
                  ClusterID: {type: string}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}
    put:
      operationId: reportBackup
      tags: [Operations]
      summary: Report how far the backup log has been stored (extension)
      description: Requires `acl:write`. It only sets the metric `lictor_backup_log_age_seconds` on every server.
      parameters:
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              properties:
                RestorableUntilMs: {type: integer, minimum: 0, description: A Unix time in milliseconds.}
      responses:
        "200":
          description: The report was recorded.
          content:
            application/json:
              schema: {type: boolean}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/operator/values:
    get:
      operationId: readValueHealth
      tags: [Operations]
      summary: Read the condition of the values on each server's disk (extension)
      description: Requires `operator:read`. A key is listed only with `key:read`.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The servers, ordered by name.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Node, Values]
                  properties:
                    Node: {type: string}
                    Values:
                      description: Null if the server is unreachable.
                      type: [object, "null"]
                      properties:
                        ScrubEnabled: {type: boolean}
                        ScrubAgeSeconds:
                          description: The time since the last complete scrub. Null if there was none since the server started.
                          type: [integer, "null"]
                        Repaired: {type: integer, description: The number of values that were repaired since the server started.}
                        Corrupt: {type: integer, description: The number of corrupt values that have not been repaired yet.}
                        Lost: {type: integer, description: The number of those that no other server has either.}
                        Keys:
                          description: The first 1,000 corrupt values.
                          type: array
                          items:
                            type: object
                            properties:
                              Key: {type: string}
                              ModifyIndex: {type: integer}
                              History: {type: boolean, description: Whether this is an earlier version of the key.}
                              Lost: {type: boolean}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/operator/security:
    get:
      operationId: readSecuritySettings
      tags: [Operations]
      summary: Read the security settings of each server and client agent (extension)
      description: Requires `operator:read`. A client agent is listed only with `node:read` on its node.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The servers, followed by the client agents.
          content:
            application/json:
              schema:
                type: array
                items:
                  type: object
                  required: [Node, Server, Settings]
                  properties:
                    Node: {type: string}
                    Server: {type: boolean}
                    Settings:
                      description: Null if the member is unreachable.
                      type: [object, "null"]
                      properties:
                        ACLsEnabled: {type: boolean}
                        ACLDefaultPolicy: {type: string, enum: [allow, deny]}
                        ACLPrimary: {type: string, description: "The datacenter from which a server replicates ACLs, or empty."}
                        DefaultTokenPermissions:
                          description: |
                            Those of `acl:write`, `operator:write`, `key:write`, `session:write` and `key:read` that the
                            member's default token has on the empty name.
                          type: array
                          items: {type: string}
                        ScriptChecks: {type: boolean, description: The value of `enable_script_checks`.}
                        PlaintextAddress: {type: string, description: "An HTTP address without TLS other than loopback, or empty."}
                        PeerWeakness:
                          description: |
                            Who can act as a server besides the holders of a server certificate: `anyone`, or the holders
                            of the cluster `key`, of any `certificate`, or of both. `anyone-as-agent` means that any host can
                            act as a client agent. Empty for a client agent, for strong settings, and for a server that has
                            neither TLS settings nor a cluster key.
                          type: string
                          enum: ["", anyone, key, certificate, certificate-and-key, anyone-as-agent]
                        Duplicate:
                          description: A second running process with this member's identity, which the cluster refuses.
                          type: [object, "null"]
                          properties:
                            OriginalAddress: {type: string}
                            Address: {type: string}
                        CertificatesExpireAt:
                          description: The earliest expiry of the member's certificates and CAs, in seconds since the Unix epoch.
                          type: [integer, "null"]
                        Datacenters:
                          description: A server's observations of each other datacenter. Empty for a client agent.
                          type: array
                          items:
                            type: object
                            properties:
                              Name: {type: string}
                              Error:
                                description: Why requests for the datacenter fail at once. Empty if they are forwarded.
                                type: string
                              HasLeader:
                                description: Null unless a server of the datacenter responds.
                                type: [boolean, "null"]
                              RoundTripMicroseconds: {type: [integer, "null"]}
                        WANJoinFailures:
                          description: Up to 16 addresses in a server's `retry_join_wan` that lead to no known datacenter.
                          type: array
                          items:
                            type: object
                            properties:
                              Address:
                                description: Empty if the setting yields no address.
                                type: string
                              Error: {type: string}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/operator/version:
    get:
      operationId: readVersions
      tags: [Operations]
      summary: Read the cluster version and the version of each server (extension)
      description: Requires `operator:read`.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The versions.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/Versions"}
              example:
                Level: 1
                Servers: [{ID: 3de2b407-8bb5-4193-b39a-6552e930c96b, Node: node-1, Version: 0.1.0, Level: 1}]
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/acl/explain:
    get:
      operationId: explainPermission
      tags: [Operations]
      summary: Check a token's permission and return the rule that decides it (extension)
      description: |
        Names a resource by its rule keyword, as in `?key=app/config&access=write`. More than one resource, or `access`
        without a resource, gets 400. With neither, the response lists all rules of the token.
      parameters:
        - name: resource
          in: query
          description: |
            One query parameter whose name is a rule keyword and whose value is the resource's name:

            * `agent`, `event`, `intention`, `key`, `node`, `query`, `service` or `session`
            * one of these with the suffix `_prefix`, for all names that start with the value
            * `acl`, `keyring`, `mesh`, `operator` or `peering`, whose value is ignored
          style: form
          explode: true
          schema:
            type: object
            additionalProperties: {type: string}
          example: {key: app/config}
        - name: access
          in: query
          description: The access level to check. `list` is valid only for keys.
          schema: {type: string, enum: [read, write, list], default: read}
        - name: accessor
          in: query
          description: |
            The accessor ID of the token to check, which requires `acl:read`. The default is the request's own token. An
            unknown ID gets 403 and a malformed one 500.
          schema: {$ref: "#/components/schemas/Uuid"}
        - $ref: "#/components/parameters/stale"
        - $ref: "#/components/parameters/consistent"
        - $ref: "#/components/parameters/max_stale"
        - $ref: "#/components/parameters/cached"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      responses:
        "200":
          description: The decision, or all rules of the token.
          content:
            application/json:
              schema:
                oneOf:
                  - $ref: "#/components/schemas/AclDecision"
                  - $ref: "#/components/schemas/AclRuleList"
              example:
                Allow: true
                Resource: key
                Access: write
                Segment: app/config
                AccessorID: 8fa08eaa-1494-41b0-8c7c-c0c839f50fd6
                Rule: key_prefix "app/" { policy = "write" }
                Source: policy "app" of role "app"
                Policy: {ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3, Name: app}
                Role: {ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3, Name: app}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/AclsDisabled"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/operator/adopt:
    put:
      operationId: adopt
      tags: [Migration]
      summary: Import the index, sessions and locks of another cluster (extension)
      description: |
        Applies the whole request atomically. Requires `acl:write`. The request gets 500 if a session's node or check is not
        registered, or if a lock names a session that does not exist.
      parameters:
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AdoptRequest"}
            example: {IndexAbove: 5000000}
      responses:
        "200": {$ref: "#/components/responses/Done"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  # The remaining paths are Consul endpoints. Only the method that has the `create` extension is described.

  /v1/acl/policy/{id}:
    put:
      operationId: writePolicy
      tags: [Migration]
      summary: Update an ACL policy, or create it with a given ID
      description: Requires `acl:write`. An invalid or duplicate name and invalid rules get 500.
      parameters:
        - $ref: "#/components/parameters/objectId"
        - $ref: "#/components/parameters/create"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AclPolicy"}
            example: {Name: app, Rules: 'key_prefix "app/" { policy = "write" }'}
      responses:
        "200":
          description: The stored policy.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/AclPolicy"
                required: [ID, Description, Rules, Hash, CreateIndex, ModifyIndex]
              example:
                ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3
                Name: app
                Description: ""
                Rules: key_prefix "app/" { policy = "write" }
                Hash: A2NxtYIkHfqHDtShXDrP2kS8durfugW1I94r/emMlFg=
                CreateIndex: 32
                ModifyIndex: 32
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/AclsDisabled"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/acl/role/{id}:
    put:
      operationId: writeRole
      tags: [Migration]
      summary: Update an ACL role, or create it with a given ID
      description: Requires `acl:write`. An invalid or duplicate name, an invalid identity and an unknown policy get 500.
      parameters:
        - $ref: "#/components/parameters/objectId"
        - $ref: "#/components/parameters/create"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AclRole"}
            example: {Name: app, Policies: [{Name: app}]}
      responses:
        "200":
          description: The stored role.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/AclRole"
                required: [ID, Description, Hash, CreateIndex, ModifyIndex]
              example:
                ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3
                Name: app
                Description: ""
                Policies: [{ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3, Name: app}]
                Hash: GpGl3mCeoA8ZLQPFb6uG86j4X8Qopp4syfw91bY3LSA=
                CreateIndex: 33
                ModifyIndex: 33
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/AclsDisabled"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/acl/binding-rule/{id}:
    put:
      operationId: writeBindingRule
      tags: [Migration]
      summary: Update an ACL binding rule, or create it with a given ID
      description: Requires `acl:write`. An unknown auth method and an invalid selector or bind name get 500.
      parameters:
        - $ref: "#/components/parameters/objectId"
        - $ref: "#/components/parameters/create"
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AclBindingRule"}
            example: {AuthMethod: sso, BindType: role, BindName: app}
      responses:
        "200":
          description: The stored binding rule.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/AclBindingRule"
                required: [ID, Description, AuthMethod, Selector, CreateIndex, ModifyIndex]
              example:
                ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3
                Description: ""
                AuthMethod: sso
                Selector: ""
                BindType: role
                BindName: app
                CreateIndex: 35
                ModifyIndex: 35
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/AclsDisabled"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/acl/token:
    put:
      operationId: createToken
      tags: [Migration]
      summary: Create an ACL token
      description: Requires `acl:write`. An invalid ID, identity or expiration and an unknown policy or role get 500.
      parameters:
        - name: create
          in: query
          description: Extension. Allows `AuthMethod` in the body, to import a token that a login created in another cluster.
          allowEmptyValue: true
          schema: {$ref: "#/components/schemas/Flag"}
        - $ref: "#/components/parameters/dc"
        - $ref: "#/components/parameters/pretty"
      requestBody:
        required: true
        description: At most 1 MiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/AclToken"}
            example: {AuthMethod: sso, Roles: [{Name: app}]}
      responses:
        "200":
          description: The stored token.
          content:
            application/json:
              schema:
                $ref: "#/components/schemas/AclToken"
                required: [AccessorID, SecretID, Description, Local, CreateTime, Hash, CreateIndex, ModifyIndex]
              example:
                AccessorID: 8fa08eaa-1494-41b0-8c7c-c0c839f50fd6
                SecretID: e6532586-5d1f-494f-8173-29b8d29f7cf6
                Description: ""
                Roles: [{ID: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3, Name: app}]
                Local: false
                AuthMethod: sso
                CreateTime: "2026-12-25T20:46:11.390568629Z"
                Hash: MqfH4oamdKTZKXKk/ooyU8EiXXlk6YpG/40Rf++OR/w=
                CreateIndex: 36
                ModifyIndex: 36
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/AclsDisabled"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

  /v1/query/{id}:
    put:
      operationId: writePreparedQuery
      tags: [Migration]
      summary: Update a prepared query, or create it with a given ID
      description: Requires `query:write` on the query's name. An invalid definition gets 500.
      parameters:
        - $ref: "#/components/parameters/objectId"
        - $ref: "#/components/parameters/create"
        - $ref: "#/components/parameters/dc"
      requestBody:
        required: true
        description: At most 512 KiB.
        content:
          application/json:
            schema: {$ref: "#/components/schemas/PreparedQuery"}
            example: {Name: database, Service: {Service: postgres}}
      responses:
        "200":
          description: The query was stored. As in Consul, the body is empty although `Content-Type` is `application/json`.
        "307": {$ref: "#/components/responses/WriteRedirect"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/RequestTimeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/TooManyRequests"}
        "500": {$ref: "#/components/responses/ServerError"}
        "503": {$ref: "#/components/responses/Unavailable"}

components:
  securitySchemes:
    TokenHeader:
      type: apiKey
      in: header
      name: X-Consul-Token
      description: The secret ID of an ACL token. Takes precedence over `Authorization`.
    BearerToken:
      type: http
      scheme: bearer
      description: The secret ID of an ACL token.
    TokenQuery:
      type: apiKey
      in: query
      name: token
      description: The secret ID of an ACL token. Takes precedence over both headers. Avoid it, because proxies log URLs.

  parameters:
    dc:
      name: dc
      in: query
      description: |
        The datacenter that executes the request. The default is the agent's own. An unknown or unreachable one gives 500.
        `datacenter` is an alias and takes precedence.
      schema: {type: string}
    pretty:
      name: pretty
      in: query
      description: Indents the JSON response.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    index:
      name: index
      in: query
      description: Blocks until the result has changed since this `X-Consul-Index`. 0 does not block.
      schema: {$ref: "#/components/schemas/Uint64"}
    position:
      name: position
      in: query
      description: |
        Extension. Blocks like `index`, and takes precedence over it. The value is an `X-Lictor-Position` or an event ID. A
        position from before a restore, a wipe or a recovery does not block. Any other value gets 400.
      schema: {type: string}
    wait:
      name: wait
      in: query
      description: |
        The maximum time to block. The default is 5 minutes (`default_query_time`), which also applies to zero and negative
        values. Longer values are capped at 10 minutes (`max_query_time`). A blocking query can take up to 1/16 longer.
      schema: {$ref: "#/components/schemas/Duration"}
    stale:
      name: stale
      in: query
      description: Reads the server's local state, which can be out of date. With `consistent`, the request gets 400.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    consistent:
      name: consistent
      in: query
      description: Confirms the leadership with a quorum before the read. With `stale` or `cached`, the request gets 400.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    max_stale:
      name: max_stale
      in: query
      description: On these endpoints, a positive value has the same effect as `stale`, and does not bound the staleness.
      schema: {$ref: "#/components/schemas/Duration"}
    cached:
      name: cached
      in: query
      description: Has no effect on these endpoints. Keys and sessions are never served from a cache.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    Last-Event-ID:
      name: Last-Event-ID
      in: header
      description: |
        Extension. Resumes an event stream after this event ID, and takes precedence over `position` and `index`. A value that is
        neither an event ID nor an index gets 400. Other requests ignore the header.
      schema: {type: string}
    novalue:
      name: novalue
      in: query
      description: Extension. Returns every `Value` as `null`.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    changed:
      name: changed
      in: query
      description: |
        Extension. Returns only the writes and deletes after `position` or `index`, in an order in which the client can replay
        them. If `wait` expires, the result is `[]`.

        Deletes are retained for 15 minutes. If the changes are no longer known, or the request has neither parameter, the
        response has all current entries and `X-Lictor-Full: true`.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    explain:
      name: explain
      in: query
      description: Extension. Reports the resulting indexes, or the reason for a `false` result, in `X-Lictor-*` response headers.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    X-Lictor-Explain:
      name: X-Lictor-Explain
      in: header
      description: Extension. Any value other than `0` or the empty string has the same effect as `explain`.
      schema: {type: string}
    sessionId:
      name: id
      in: path
      required: true
      description: The session's ID. A value that is not a UUID is treated as the ID of a session that does not exist.
      schema: {type: string, minLength: 1}
      example: bc29edb0-9827-45a0-9080-0be06fd2677b
    objectId:
      name: id
      in: path
      required: true
      description: The object's ID. A malformed ID gets 500, as does an unknown ID without `create`.
      schema: {$ref: "#/components/schemas/Uuid"}
      example: 5f423562-aca1-43c3-a121-cb0eb2ea1cd3
    create:
      name: create
      in: query
      description: Extension. Creates the object with the ID in the path if it does not exist.
      allowEmptyValue: true
      schema: {$ref: "#/components/schemas/Flag"}
    fairLockTtl:
      name: ttl
      in: query
      schema: {$ref: "#/components/schemas/FairLockTtl"}
      example: 60
    fairLockTimeout:
      name: timeout
      in: query
      schema: {$ref: "#/components/schemas/FairLockTimeout"}
    fairLockValue:
      name: value
      in: query
      schema: {$ref: "#/components/schemas/FairLockValue"}
      example: worker-1
    fairLockIndex:
      name: index
      in: query
      schema: {$ref: "#/components/schemas/FairLockIndex"}

  headers:
    X-Consul-Index:
      description: The index of the result, to pass as `index` in the next blocking query.
      required: true
      schema: {type: integer, minimum: 1}
    X-Consul-KnownLeader:
      description: Whether the server knows a leader.
      schema: {type: boolean}
    X-Consul-LastContact:
      description: Milliseconds since the server's last contact with the leader. 0 on the leader.
      schema: {type: integer, minimum: 0}
    X-Consul-Query-Backend:
      description: Sent for compatibility with Consul.
      schema: {type: string, const: blocking-query}
    X-Consul-Results-Filtered-By-ACLs:
      description: Sent if results were omitted because the token cannot read them.
      schema: {type: boolean, const: true}
    X-Lictor-Next:
      description: The `after` value for the next page, already URL-encoded. Absent on the last page.
      schema: {type: string}
      example: app%2Fconfig
    X-Lictor-Floor:
      description: With `at`, `history`, `deleted` or `each`, the oldest index at which the keys can be read.
      schema: {$ref: "#/components/schemas/Uint64"}
    X-Lictor-Full:
      description: With `changed`, marks a complete list of entries. The client must replace its local copy with this list.
      schema: {type: boolean, const: true}
    X-Lictor-Position:
      description: With `changed` and from `/v1/kv-watch`, the opaque `position` for the next request.
      schema: {type: string}
    X-Lictor-Modify-Index:
      description: With `explain`, the key's new `ModifyIndex`, for a later `cas`. For a delete, the index of the delete.
      schema: {$ref: "#/components/schemas/Uint64"}
    X-Lictor-Lock-Index:
      description: With `explain`, the key's `LockIndex` after an acquire.
      schema: {$ref: "#/components/schemas/Uint64"}
    X-Lictor-Fencing-Token:
      description: |
        A number that increases strictly from one holder of the lock to the next. Returned when a fair lock is granted, and
        with `explain` when a KV lock is acquired.
      schema: {$ref: "#/components/schemas/Uint64"}
    X-Lictor-Refused:
      description: |
        With `explain`, the reason for a `false` result:

        | value | meaning |
        | --- | --- |
        | `held; session=ID` | Another session holds the lock. |
        | `lock-delay; remaining=12.4s` | The key is in a lock-delay. |
        | `queued; waiting=N` | Other sessions wait in the lock queue. |
        | `index; modify-index=N` | `cas` does not match the key's `ModifyIndex`, which is 0 if the key does not exist. |
        | `not-held` | The session does not hold the lock that it tried to release. |
      schema:
        type: string
        pattern: ^(held; session=.+|lock-delay; remaining=[0-9.]+s|queued; waiting=[0-9]+|index; modify-index=[0-9]+|not-held)$
      example: index; modify-index=9
    X-Etcd-Index:
      description: Sent with JSON errors. Equals the `index` field of the body.
      schema: {$ref: "#/components/schemas/Uint64"}
    X-Content-Type-Options:
      required: true
      schema: {type: string, const: nosniff}
    Location:
      description: The clean path, with the original query string.
      required: true
      schema: {type: string}
      example: /v1/kv/app/config

  responses:
    Done:
      description: The operation succeeded.
      content:
        application/json:
          schema: {type: boolean, const: true}
          example: true
    Sessions:
      description: The sessions. Those without `session:read` on their node are omitted.
      headers:
        X-Consul-Index: {$ref: "#/components/headers/X-Consul-Index"}
        X-Consul-KnownLeader: {$ref: "#/components/headers/X-Consul-KnownLeader"}
        X-Consul-LastContact: {$ref: "#/components/headers/X-Consul-LastContact"}
        X-Consul-Query-Backend: {$ref: "#/components/headers/X-Consul-Query-Backend"}
        X-Consul-Results-Filtered-By-ACLs: {$ref: "#/components/headers/X-Consul-Results-Filtered-By-ACLs"}
      content:
        application/json:
          schema:
            type: array
            items: {$ref: "#/components/schemas/Session"}
          examples:
            session: {$ref: "#/components/examples/Sessions"}
        text/event-stream:
          schema: {$ref: "#/components/schemas/EventStream"}
    FairLockHolder:
      description: |
        The holder's value or index. The body is `-` if the holder has no value, and empty if the lock is free. A lock that
        has been free for a day gets 404.
      headers:
        X-Content-Type-Options: {$ref: "#/components/headers/X-Content-Type-Options"}
      content:
        text/plain:
          schema: {type: string}
          example: worker-1
    FairLockGranted:
      description: The entry holds the lock. The body is the entry's index.
      headers:
        X-Lictor-Fencing-Token: {$ref: "#/components/headers/X-Lictor-Fencing-Token"}
        X-Content-Type-Options: {$ref: "#/components/headers/X-Content-Type-Options"}
      content:
        text/plain:
          schema: {type: string, pattern: "^[0-9]+$"}
          example: "22"
    FairLockUpdated:
      description: The entry was renewed or removed. The body is empty.
      headers:
        X-Content-Type-Options: {$ref: "#/components/headers/X-Content-Type-Options"}
      content:
        text/plain:
          schema: {type: string, maxLength: 0}
    ReadRedirect:
      description: The path has repeated slashes or dot segments. The body is a link to the clean path.
      headers:
        Location: {$ref: "#/components/headers/Location"}
      content:
        text/html:
          schema: {type: string}
          example: "<a href=\"/v1/kv/app/config\">Temporary Redirect</a>.\n\n"
    WriteRedirect:
      description: The path has repeated slashes or dot segments. The request was not executed, and the body is empty.
      headers:
        Location: {$ref: "#/components/headers/Location"}
    BadRequest:
      description: |
        A parameter or the body is invalid, or parameters conflict. If the path has an unprintable character, the response
        has no body and no `Content-Type`.
      content:
        text/plain:
          schema: {type: string}
          example: "Conflicting flags: acquire=x&cas=1\n"
    AclsDisabled:
      description: ACLs are disabled.
      content:
        text/plain:
          schema: {type: string}
          example: ACL support disabled
    Forbidden:
      description: |
        The token does not exist or lacks a permission, or the agent's configuration rejects the request:
        `http_config.block_endpoints`, `http_config.allow_write_http_from`, or a foreign `Origin` or `Host` header from a
        loopback client.
      content:
        text/plain:
          schema: {type: string}
          examples:
            unknownToken:
              value: ACL not found
            denied:
              value: >-
                Permission denied: token with AccessorID '8fa08eaa-1494-41b0-8c7c-c0c839f50fd6' lacks permission 'key:read'
                on "other"
    RequestTimeout:
      description: The body arrived too slowly. The server allows 30 seconds, plus one second for every 500 bytes received.
      content:
        text/plain:
          schema: {type: string}
          example: Timeout while reading request body
    TooLarge:
      description: The request exceeds a size limit.
      content:
        text/plain:
          schema: {type: string}
          example: >-
            Request body(600000 bytes) too large, max size: 524288 bytes.
            See https://www.consul.io/docs/agent/config/config-files#kv_max_value_size.
    TooManyRequests:
      description: |
        The request exceeds `limits.request_limits` or `limits.rpc_rate`, or the server has too many writes, blocking queries,
        streams or disk reads in flight.
      headers:
        Retry-After:
          description: Seconds to wait before a retry.
          schema: {type: integer, const: 1}
      content:
        text/plain:
          schema: {type: string}
          example: too many proposals in flight
    ServerError:
      description: |
        The cluster has no leader, `dc` is unknown or unreachable, or the request is invalid in a way that Consul reports with
        500. After `outcome unknown: leadership changed`, the write may or may not have been applied.

        The server also responds with 500 if it cannot read a value from its disk. If a long response has already begun, the
        server aborts the body instead. After `transaction was applied`, the transaction has committed and must not be retried.
      content:
        text/plain:
          schema: {type: string}
          examples:
            noLeader:
              value: No cluster leader
            unreadableValue:
              value: 'failed to read a value from disk: Corruption: block checksum mismatch'
            unknownSession:
              value: 'raft apply failed: invalid session "x"'
            sessionTtl:
              value: Invalid Session TTL '1000000000', must be between [10s=24h0m0s]
    Unavailable:
      description: The agent is shutting down, or a write exceeds `limits.request_limits` on the leader.
      content:
        text/plain:
          schema: {type: string}
          example: the server is shutting down
    EtcdBadRequest:
      description: |
        Errors 202 to 209. A parameter is missing or invalid. If the path has an unprintable character, the response has no
        body and no `Content-Type`.
      headers:
        X-Etcd-Index: {$ref: "#/components/headers/X-Etcd-Index"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/EtcdError"}
          example: {errorCode: 207, message: Index or value is required, cause: Release, index: 0}
    EtcdNotFound:
      description: Error 100. The lock or the entry does not exist.
      headers:
        X-Etcd-Index: {$ref: "#/components/headers/X-Etcd-Index"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/EtcdError"}
          example: {errorCode: 100, message: Key not found, cause: /mod/v2/lock/missing, index: 24}
    EtcdServerError:
      description: |
        JSON with error 300 or 301, or plain text if the lock was not granted: `failed to acquire lock` with `timeout=0`, and
        `lock watch closed` if the timeout expired or the waiter was removed.
      headers:
        X-Etcd-Index: {$ref: "#/components/headers/X-Etcd-Index"}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/EtcdError"}
        text/plain:
          schema: {type: string}
          example: "failed to acquire lock\n"

  examples:
    Sessions:
      value:
        - ID: bc29edb0-9827-45a0-9080-0be06fd2677b
          Name: worker
          Node: node-1
          LockDelay: 15000000000
          Behavior: release
          TTL: 30s
          NodeChecks: [serfHealth]
          ServiceChecks: null
          CreateIndex: 16
          ModifyIndex: 16

  schemas:
    # Basic types

    Flag:
      description: Set if present, regardless of the value.
      type: string
    Uint64: {type: integer, minimum: 0, maximum: 18446744073709551615}
    Uuid:
      type: string
      pattern: ^[0-9a-fA-F]{8}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{4}-[0-9a-fA-F]{12}$
    Duration:
      description: A duration in Go's syntax, such as `500ms`, `1.5s` or `2h45m`, of at most 292 years.
      type: string
      pattern: ^[-+]?(0|(([0-9]+(\.[0-9]*)?|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h))+)$
    Base64:
      description: A value in padded base64. An empty value is `null` in KV entries.
      type: [string, "null"]
      contentEncoding: base64
      pattern: ^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$
    Strings:
      type: array
      items: {type: string}
    NullableStrings:
      type: [array, "null"]
      items: {type: string}
    StringMap:
      type: [object, "null"]
      additionalProperties: {type: string}
    DefaultTenancy:
      description: A namespace or partition. Any name other than `default` needs Consul Enterprise, and gets 400.
      anyOf: [{enum: ["", default]}, {not: {type: string}}]
    Ignored:
      description: Accepted for compatibility with Consul, and ignored.
    IgnoredString:
      description: Accepted for compatibility with Consul, and ignored.
      type: string
    ServerAssigned:
      description: Set by the server in a response. Ignored in a request.
    EventStream:
      description: |
        Server-sent events. The first event has the current result, unless the client already has it. Each change
        produces another event. An event's `id` is its position, and its `data` is the JSON that a plain read would return.

        | `event` | meaning |
        | --- | --- |
        | none | The result or, with `changed`, the changes since the previous event. |
        | `full` | With `changed`, all entries. The client must replace its local copy. |
        | `missing` | A plain read would get 404. `data` is `null`. |
        | `error` | The read failed and the stream ends. `data` is `null`. |

        The response has `Cache-Control: no-store`, and an idle stream has a comment line every 15 seconds. A slow client
        misses intermediate results but gets the latest one. A client that reads nothing for 60 seconds is disconnected. A
        server serves at most 10,000 streams, and at most 9,000 for one ACL token.
      examples:
        - "id: 5f0c2a9e41d7b386-14\nevent: missing\ndata: null\n\n"

    # KV

    KvEntry:
      type: object
      required: [LockIndex, Key, Flags, Value, CreateIndex, ModifyIndex]
      additionalProperties: false
      properties:
        Key: {type: string}
        Value: {$ref: "#/components/schemas/Base64"}
        Flags: {$ref: "#/components/schemas/Uint64"}
        Session:
          description: The ID of the session that holds the lock. Absent if the key is not locked.
          type: string
        LockIndex:
          description: The number of times that a session has newly acquired the lock.
          $ref: "#/components/schemas/Uint64"
        CreateIndex: {$ref: "#/components/schemas/Uint64"}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}
        FencingToken:
          description: With `explain`, the fencing token of the session that holds the lock.
          $ref: "#/components/schemas/Uint64"
        TTL:
          description: With `explain`, the key's full TTL as a Go duration.
          type: string
        HadTTL:
          description: With `explain`, present if this earlier version of the key had a TTL.
          const: true
        ModifiedBy:
          description: With `explain`, the accessor ID of the token that last wrote the key.
          $ref: "#/components/schemas/Uuid"
        ModifiedByDescription:
          description: With `explain` and `acl:read`, the description of that token.
          type: string
        ModifiedAt:
          description: With `explain`, the time of the last write.
          type: string
          format: date-time
    KvDeletion:
      description: The delete of one key (`Key`), or a recursive delete (`Prefix`).
      type: object
      required: [Deleted, ModifyIndex]
      oneOf:
        - required: [Key]
        - required: [Prefix]
      additionalProperties: false
      properties:
        Key: {type: string}
        Prefix: {type: string}
        Deleted: {type: boolean, const: true}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}
    KvEntriesOrChanges:
      description: KV entries. Deletions appear only with `changed`, `history` and `deleted`.
      type: array
      items:
        oneOf:
          - $ref: "#/components/schemas/KvEntry"
          - $ref: "#/components/schemas/KvDeletion"

    # Sessions

    SessionRequest:
      description: Unknown fields are ignored.
      type: object
      properties:
        Name:
          description: A label, which need not be unique.
          type: string
        Node:
          description: A node in the catalog. The default is the agent that receives the request.
          type: string
          minLength: 1
        Behavior:
          description: Whether the session's keys are released or deleted when it ends. The empty string means `release`.
          type: string
          enum: [release, delete, ""]
          default: release
        TTL:
          description: |
            A duration from `10s` (`session_ttl_min`) to `24h`. As in Consul, the session expires two TTLs after its last
            renewal, and a restart of the leader restarts every TTL. An empty or zero TTL never expires.
          anyOf:
            - $ref: "#/components/schemas/Duration"
            - const: ""
        TTLExact:
          description: Extension. The session expires one TTL after its last renewal instead of two.
          type: boolean
          default: false
        Nodeless:
          description: Extension. The session belongs to no node. It needs a `TTL`, and cannot have a `Node` or checks.
          type: boolean
          default: false
        LockDelay:
          description: |
            How long the session's keys cannot be acquired after it ends. The effective maximum is 60 seconds. A number below
            1000 means seconds, and any other number nanoseconds. As in Consul, a value of another type means 0.
          default: 15s
          anyOf:
            - $ref: "#/components/schemas/Duration"
            - type: [number, boolean, array, object]
        NodeChecks:
          description: The IDs of node checks. The session ends if one becomes critical. `null` and `[]` mean no checks.
          $ref: "#/components/schemas/NullableStrings"
          default: [serfHealth]
        ServiceChecks:
          description: Service checks. The session ends if one becomes critical.
          type: array
          items: {$ref: "#/components/schemas/SessionServiceCheck"}
        Checks:
          description: Check IDs in Consul's older format. `null` and `[]` also clear `NodeChecks`.
          $ref: "#/components/schemas/NullableStrings"
          deprecated: true
        ID:
          description: Ignored, except by `/v1/operator/adopt`.
          type: string
    SessionServiceCheck:
      type: object
      properties:
        ID: {type: string}
        Namespace: {type: string}
    Session:
      type: object
      required: [ID, Name, Node, LockDelay, Behavior, TTL, NodeChecks, ServiceChecks, CreateIndex, ModifyIndex]
      additionalProperties: false
      properties:
        ID: {$ref: "#/components/schemas/Uuid"}
        Name: {type: string}
        Node: {type: string}
        LockDelay:
          description: The requested lock-delay in nanoseconds, even if it exceeds the effective maximum.
          type: integer
          format: int64
        Behavior: {type: string, enum: [release, delete]}
        TTL:
          description: The TTL as the client wrote it, or the empty string.
          type: string
        TTLExact:
          description: Extension. Present only if set.
          type: boolean
          const: true
        Nodeless:
          description: |
            Extension. Present if it was set, or if the session came from another datacenter without `Node`. It belongs to no node of the
            catalog, and `Node` has the form `NODE.DATACENTER`.
          type: boolean
          const: true
        NodeChecks: {$ref: "#/components/schemas/NullableStrings"}
        ServiceChecks:
          type: [array, "null"]
          items: {$ref: "#/components/schemas/SessionServiceCheck"}
        Checks: {$ref: "#/components/schemas/Strings"}
        CreateIndex: {$ref: "#/components/schemas/Uint64"}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}

    # Transactions

    LockEnding:
      type: object
      required: [Key, Session, EndIndex, EndTime, Reason, Detail]
      additionalProperties: false
      properties:
        Key: {type: string}
        Session: {$ref: "#/components/schemas/Uuid"}
        Name: {type: string}
        Node: {type: string}
        EndIndex: {$ref: "#/components/schemas/Uint64"}
        EndTime:
          description: The time on a server's clock, or null if no running server saw the ending.
          type: [string, "null"]
          format: date-time
        Reason: {enum: [released, key-deleted, session-ended]}
        Detail:
          description: The cause as a phrase for people. Its wording may change.
          type: string
        SessionEnding: {$ref: "#/components/schemas/SessionEnding"}

    SessionEnding:
      type: object
      required: [ID, Name, Node, TTL, Behavior, LockDelay, EndIndex, EndTime, Reason, Detail, Locks, LocksOmitted]
      additionalProperties: false
      properties:
        ID: {$ref: "#/components/schemas/Uuid"}
        Name: {type: string}
        Node: {type: string}
        TTL: {type: string}
        Behavior: {enum: [release, delete]}
        LockDelay:
          description: The session's lock-delay in nanoseconds.
          $ref: "#/components/schemas/Uint64"
        EndIndex: {$ref: "#/components/schemas/Uint64"}
        EndTime:
          description: The time on a server's clock, or null if no running server saw the ending.
          type: [string, "null"]
          format: date-time
        Reason:
          enum: [destroyed, expired, key-deleted, check-critical, check-deregistered, node-failed, node-left, node-removed,
            node-renamed, restored]
        Detail:
          description: The reason as a phrase for people. Its wording may change.
          type: string
        Locks:
          description: Up to 16 keys that the session held, as far as the token has `key:read`.
          $ref: "#/components/schemas/Strings"
        LocksOmitted:
          description: Whether the session held other keys too.
          type: boolean
        CheckID:
          description: The check that ended the session.
          type: string
        CheckOutput:
          description: The start of that check's output without the queries of URLs, if the token may read the check.
          type: string
        DestroyedBy:
          description: With `acl:read`, the client that destroyed the session, and its token.
          type: object
          required: [Address]
          additionalProperties: false
          properties:
            Address: {type: string}
            AccessorID: {$ref: "#/components/schemas/Uuid"}
            Description: {type: string}
    KeyUsage:
      type: object
      required: [Prefix, Keys, Bytes]
      additionalProperties: false
      properties:
        Prefix: {type: string}
        Keys: {$ref: "#/components/schemas/Uint64"}
        Bytes:
          description: The total length of the keys' names and values.
          $ref: "#/components/schemas/Uint64"
    TxnOperation:
      description: |
        One operation. If several members are present, the first in the order `KV`, `Node`, `Service`, `Check` is used. An
        object without members is skipped.
      type: object
      additionalProperties: false
      properties:
        KV: {$ref: "#/components/schemas/TxnKvOperation"}
        Node:
          type: object
          required: [Verb]
          additionalProperties: false
          properties:
            Verb: {$ref: "#/components/schemas/CatalogVerb"}
            Node: {$ref: "#/components/schemas/Node"}
        Service:
          type: object
          required: [Verb]
          additionalProperties: false
          properties:
            Verb: {$ref: "#/components/schemas/CatalogVerb"}
            Node:
              description: The name of the service's node.
              type: string
            Service: {$ref: "#/components/schemas/Service"}
        Check:
          type: object
          required: [Verb]
          additionalProperties: false
          properties:
            Verb: {$ref: "#/components/schemas/CatalogVerb"}
            Check: {$ref: "#/components/schemas/Check"}
    TxnKvOperation:
      description: |
        | verb | effect | result |
        | --- | --- | --- |
        | `set` | Sets `Value` and `Flags`. | the entry without its value |
        | `cas` | Like `set`; fails unless `Index` is the key's `ModifyIndex`, or 0 for a new key. | the entry without its value |
        | `lock` | Like `set`; fails unless `Session` acquires the lock. | the entry without its value |
        | `unlock` | Like `set`; fails unless `Session` releases the lock. | the entry without its value |
        | `get` | Fails if the key does not exist. | the entry |
        | `get-or-empty` | Never fails. | the entry, with `Value: null` if the key does not exist |
        | `get-tree` | Reads the prefix `Key`. | one entry per key |
        | `check-index` | Fails unless the key exists with the `ModifyIndex` in `Index`. | the entry without its value |
        | `check-session` | Fails unless the key exists and `Session` holds its lock. | the entry without its value |
        | `check-not-exists` | Fails if the key exists. | none |
        | `delete` | Deletes the key. | none |
        | `delete-tree` | Deletes all keys with the prefix `Key`. | none |
        | `delete-cas` | Deletes the key; fails if it exists with a `ModifyIndex` other than `Index`. | none |
      type: object
      required: [Verb]
      additionalProperties: false
      properties:
        Verb:
          type: string
          enum:
            [set, cas, lock, unlock, get, get-or-empty, get-tree, check-index, check-session, check-not-exists, delete,
             delete-tree, delete-cas]
        Key:
          description: The key or prefix. Only `delete-tree` accepts an empty one.
          type: string
        Value: {$ref: "#/components/schemas/Base64"}
        Flags: {$ref: "#/components/schemas/Uint64"}
        Index: {$ref: "#/components/schemas/Uint64"}
        Session: {type: string}
        Namespace: {$ref: "#/components/schemas/IgnoredString"}
        Partition: {$ref: "#/components/schemas/IgnoredString"}
    CatalogVerb:
      description: >-
        `cas` and `delete-cas` compare the `ModifyIndex` in the operation with the stored one. `delete-cas` fails if the
        node, service or check does not exist.
      type: string
      enum: [get, set, cas, delete, delete-cas]
    TxnResponse:
      description: Only a transaction without writes has the fields after `Errors`.
      type: object
      required: [Results, Errors]
      additionalProperties: false
      properties:
        Results:
          description: The results in the order of the operations, or `null` on failure. An operation can have none or many.
          type: [array, "null"]
          items:
            type: object
            minProperties: 1
            maxProperties: 1
            additionalProperties: false
            properties:
              KV: {$ref: "#/components/schemas/KvEntry"}
              Node: {$ref: "#/components/schemas/Node"}
              Service: {$ref: "#/components/schemas/Service"}
              Check: {$ref: "#/components/schemas/Check"}
        Errors:
          description: The failed operations, or `null` on success.
          type: [array, "null"]
          minItems: 1
          items:
            type: object
            required: [OpIndex, What]
            additionalProperties: false
            properties:
              OpIndex:
                description: The position of the operation, starting at 0. Skipped operations are not counted.
                type: integer
                minimum: 0
              What:
                description: The error message.
                type: string
        Index:
          description: Not usable for blocking queries. 0 if an operation was invalid or denied, otherwise 1.
          type: integer
          enum: [0, 1]
        LastContact:
          description: Nanoseconds since the server's last contact with the leader.
          type: integer
          minimum: 0
        KnownLeader: {type: boolean}
        ResultsFilteredByACLs:
          description: Whether results were omitted because the token cannot read them.
          type: boolean
        ConsistencyLevel: {type: string, const: ""}
        NotModified: {type: boolean, const: false}
        Backend: {type: integer, const: 0}
    Node:
      description: A node in the catalog.
      type: object
      additionalProperties: false
      properties:
        ID:
          description: A UUID, or the empty string.
          type: string
        Node:
          description: The node's name.
          type: string
        Address: {type: string}
        Datacenter:
          description: The default is the local datacenter.
          type: string
        TaggedAddresses: {$ref: "#/components/schemas/StringMap"}
        Meta: {$ref: "#/components/schemas/StringMap"}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Partition: {$ref: "#/components/schemas/IgnoredString"}
        PeerName: {$ref: "#/components/schemas/Ignored"}
        Locality: {$ref: "#/components/schemas/Ignored"}
    Service:
      description: A service instance in the catalog.
      type: object
      additionalProperties: false
      properties:
        ID:
          description: The default is the service's name.
          type: string
        Service:
          description: The service's name. Required for all verbs except `get`.
          type: string
        Kind: {type: string}
        Tags: {$ref: "#/components/schemas/NullableStrings"}
        Meta: {$ref: "#/components/schemas/StringMap"}
        Address: {type: string}
        Port: {type: integer, format: int32}
        SocketPath: {type: string}
        TaggedAddresses:
          type: object
          additionalProperties:
            type: object
            additionalProperties: false
            properties:
              Address: {type: string}
              Port: {type: integer, format: int32}
        Weights:
          description: If both weights are 0 or absent, both become 1.
          type: object
          additionalProperties: false
          properties:
            Passing: {type: integer, format: int64}
            Warning: {type: integer, format: int64}
        EnableTagOverride: {type: boolean}
        Ports: {$ref: "#/components/schemas/StoredJson"}
        Proxy: {$ref: "#/components/schemas/StoredJson"}
        Connect: {$ref: "#/components/schemas/StoredJson"}
        Locality: {$ref: "#/components/schemas/StoredJson"}
        AI: {$ref: "#/components/schemas/StoredJson"}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/IgnoredString"}
        Partition: {$ref: "#/components/schemas/IgnoredString"}
        PeerName: {$ref: "#/components/schemas/Ignored"}
        Datacenter: {$ref: "#/components/schemas/Ignored"}
        ContentHash: {$ref: "#/components/schemas/Ignored"}
    Check:
      description: A health check in the catalog.
      type: object
      additionalProperties: false
      properties:
        Node: {type: string}
        CheckID:
          description: The default is the check's name.
          type: string
        Name: {type: string}
        Status:
          description: "`passing`, `warning` or `critical`. The default is `critical`."
          type: string
        Notes: {type: string}
        Output: {type: string}
        ServiceID:
          description: Empty for a node check.
          type: string
        ServiceName: {type: string}
        ServiceTags: {$ref: "#/components/schemas/NullableStrings"}
        Type: {type: string}
        Interval: {type: string}
        Timeout: {type: string}
        ExposedPort: {type: integer, minimum: 0, maximum: 4294967295}
        Definition: {type: [object, "null"], description: The check's definition in the format of Consul's catalog.}
        ModifyIndex: {$ref: "#/components/schemas/Uint64"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/IgnoredString"}
        Partition: {$ref: "#/components/schemas/IgnoredString"}
        PeerName: {$ref: "#/components/schemas/Ignored"}
    StoredJson:
      description: A field of Consul's catalog that a transaction stores without validation if it is an object or an array.

    # Locks

    Lock:
      type: object
      required: [Key, Session, LockDelay, LockIndex, ModifyIndex, Waiting]
      additionalProperties: false
      properties:
        Key: {type: string}
        Session:
          description: The holder's session ID, or the empty string during a lock-delay.
          type: string
        LockDelay:
          description: The total length of the lock-delay in nanoseconds, or 0 for a held lock.
          type: integer
          minimum: 0
          maximum: 60000000000
        LockIndex: {$ref: "#/components/schemas/Uint64"}
        ModifyIndex:
          description: The key's `ModifyIndex`, or the index at which the lock-delay started.
          $ref: "#/components/schemas/Uint64"
        FencingToken:
          description: The holder's fencing token.
          $ref: "#/components/schemas/Uint64"
        Waiting:
          description: The session IDs of the waiters, in queue order.
          $ref: "#/components/schemas/Strings"
    RemainingTimes:
      description: Maps each session ID, key or lock name to the milliseconds until it expires.
      type: object
      additionalProperties: {type: integer, minimum: 0}
    FairLockEntry:
      type: object
      required: [Name, Index, Value, TTL, Holds]
      additionalProperties: false
      properties:
        Name:
          description: The lock's name.
          type: string
        Index: {$ref: "#/components/schemas/Uint64"}
        Value: {type: [string, "null"]}
        TTL:
          description: The entry's full TTL in seconds. 0 never expires.
          type: integer
          minimum: 0
        Holds:
          description: Whether the entry holds the lock.
          type: boolean
        FencingToken:
          description: The holder's fencing token.
          $ref: "#/components/schemas/Uint64"
    FairLockTtl:
      description: |
        Seconds from the grant or the last renewal until the lock expires. 0 never expires. Required in the query or in the
        form.
      type: integer
      format: int64
      minimum: 0
    FairLockTimeout:
      description: Seconds to wait for the lock. 0 does not wait. If absent or negative, the wait is unlimited.
      type: integer
      format: int64
    FairLockValue:
      description: A text that identifies the entry within its queue. Readers of the lock see the holder's value.
      type: string
    FairLockIndex:
      description: The index that the acquire returned. A malformed value matches no entry.
      type: integer
      format: int64
    AcquireForm:
      type: object
      properties:
        ttl: {$ref: "#/components/schemas/FairLockTtl"}
        timeout: {$ref: "#/components/schemas/FairLockTimeout"}
        value: {$ref: "#/components/schemas/FairLockValue"}
    RenewForm:
      type: object
      properties:
        ttl: {$ref: "#/components/schemas/FairLockTtl"}
        index: {$ref: "#/components/schemas/FairLockIndex"}
        value: {$ref: "#/components/schemas/FairLockValue"}
    CampaignForm:
      type: object
      properties:
        ttl: {$ref: "#/components/schemas/FairLockTtl"}
        timeout: {$ref: "#/components/schemas/FairLockTimeout"}
        name:
          description: The candidate's name.
          type: string
    EtcdError:
      type: object
      required: [errorCode, message, index]
      additionalProperties: false
      properties:
        errorCode:
          description: |
            | code | status | meaning |
            | --- | --- | --- |
            | 100 | 404 | The lock or the entry does not exist. |
            | 105 | 412 | Another entry has the requested value. |
            | 202 | 400 | `ttl` is missing, negative or not an integer. |
            | 205 | 400 | `timeout` is not an integer. |
            | 206 | 400 | The name of the lock or the candidate is missing. |
            | 207 | 400 | Neither `index` nor `value` is set. |
            | 208 | 400 | Both `index` and `value` are set. |
            | 209 | 400 | `field` is invalid. |
            | 300 | 500 | The write failed, or its outcome is unknown. |
            | 301 | 500 | The cluster has no leader, or the server is shutting down. |
          type: integer
          enum: [100, 105, 202, 205, 206, 207, 208, 209, 300, 301]
        message: {type: string}
        cause:
          description: The operation that failed, the lock's path, or the underlying error.
          type: string
        index:
          description: The store's current index if `cause` is the lock's path, otherwise 0.
          $ref: "#/components/schemas/Uint64"

    # Operations

    Versions:
      type: object
      required: [Level, Servers]
      additionalProperties: false
      properties:
        Level:
          description: The cluster version, which all servers support.
          type: integer
        Servers:
          type: array
          items:
            type: object
            required: [ID, Node, Version, Level]
            additionalProperties: false
            properties:
              ID: {type: string}
              Node: {type: string}
              Version:
                description: The server's version of Lictor.
                type: string
              Level:
                description: The highest cluster version that the server supports.
                type: integer
    AclRuleOrigin:
      type: object
      required: [Source]
      properties:
        Rule:
          description: The rule in HCL. Absent if the default policy applies.
          type: string
        Source:
          description: A readable description of the rule's origin.
          type: string
        Policy: {$ref: "#/components/schemas/AclLink"}
        Role: {$ref: "#/components/schemas/AclLink"}
    AclDecision:
      $ref: "#/components/schemas/AclRuleOrigin"
      required: [Allow, Resource, Access]
      properties:
        Allow: {type: boolean}
        Resource:
          description: The rule keyword in the request.
          type: string
        Access: {type: string, enum: [read, write, list]}
        Segment:
          description: The resource's name. Absent if empty.
          type: string
        AccessorID: {$ref: "#/components/schemas/Uuid"}
    AclRuleList:
      type: object
      required: [DefaultPolicy, Rules]
      additionalProperties: false
      properties:
        AccessorID: {$ref: "#/components/schemas/Uuid"}
        DefaultPolicy: {type: string, enum: [allow, deny]}
        Rules:
          type: array
          items: {$ref: "#/components/schemas/AclRuleOrigin"}

    # Migration

    AdoptRequest:
      description: Field names are case-sensitive, and `null` is not accepted, except inside a session.
      type: object
      additionalProperties: false
      properties:
        IndexAbove:
          description: Raises the cluster's indexes and fencing tokens above this value, so that they do not go backwards.
          type: integer
          minimum: 0
          maximum: 1152921504606846976
        Sessions:
          description: Sessions as `/v1/session/list` returns them. A session whose ID already exists is skipped.
          type: array
          items:
            $ref: "#/components/schemas/SessionRequest"
            required: [ID, Node]
            properties:
              ID: {$ref: "#/components/schemas/Uuid"}
        Locks:
          description: Sets the holder and the lock index of existing keys. A key that does not exist is skipped.
          type: array
          items:
            type: object
            additionalProperties: false
            properties:
              Key: {type: string}
              Session:
                description: The holder's session ID. The empty string unlocks the key.
                type: string
              LockIndex: {$ref: "#/components/schemas/Uint64"}
    AclLink:
      description: A policy or role. A request needs the ID or the name, and a response has both.
      type: object
      additionalProperties: false
      properties:
        ID: {type: string}
        Name: {type: string}
    AclLinks:
      type: array
      items: {$ref: "#/components/schemas/AclLink"}
    AclIdentityName: {type: string, maxLength: 256, pattern: "^[a-z0-9]([a-z0-9_-]*[a-z0-9])?$"}
    AclServiceIdentities:
      type: array
      items:
        type: object
        required: [ServiceName]
        additionalProperties: false
        properties:
          ServiceName: {$ref: "#/components/schemas/AclIdentityName"}
          Datacenters: {$ref: "#/components/schemas/Strings"}
    AclNodeIdentities:
      type: array
      items:
        type: object
        required: [NodeName, Datacenter]
        additionalProperties: false
        properties:
          NodeName: {$ref: "#/components/schemas/AclIdentityName"}
          Datacenter: {type: string, minLength: 1}
    AclTemplatedPolicies:
      type: array
      items:
        type: object
        required: [TemplateName]
        additionalProperties: false
        properties:
          TemplateName:
            type: string
            enum: [builtin/service, builtin/node, builtin/dns, builtin/nomad-server, builtin/nomad-client, builtin/api-gateway]
          TemplateVariables: {$ref: "#/components/schemas/AclTemplateVariables"}
          Datacenters: {$ref: "#/components/schemas/Strings"}
          TemplateID: {$ref: "#/components/schemas/Ignored"}
    AclTemplateVariables:
      type: object
      additionalProperties: false
      properties:
        name: {type: string}
    AclPolicy:
      type: object
      required: [Name]
      additionalProperties: false
      properties:
        ID:
          description: In a request, empty or the ID in the path.
          type: string
        Name: {type: string, maxLength: 128, pattern: "^[A-Za-z0-9_-]+(/[A-Za-z0-9_-]*)?$"}
        Description: {type: string}
        Rules:
          description: The rules in HCL or JSON.
          type: string
        Datacenters:
          description: Restricts the policy to these datacenters.
          $ref: "#/components/schemas/Strings"
        Hash: {$ref: "#/components/schemas/ServerAssigned"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        ModifyIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/DefaultTenancy"}
        Partition: {$ref: "#/components/schemas/DefaultTenancy"}
    AclRole:
      type: object
      required: [Name]
      additionalProperties: false
      properties:
        ID:
          description: In a request, empty or the ID in the path.
          type: string
        Name: {type: string, maxLength: 256, pattern: "^[A-Za-z0-9_-]+$"}
        Description: {type: string}
        Policies: {$ref: "#/components/schemas/AclLinks"}
        ServiceIdentities: {$ref: "#/components/schemas/AclServiceIdentities"}
        NodeIdentities: {$ref: "#/components/schemas/AclNodeIdentities"}
        TemplatedPolicies: {$ref: "#/components/schemas/AclTemplatedPolicies"}
        Hash: {$ref: "#/components/schemas/ServerAssigned"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        ModifyIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/DefaultTenancy"}
        Partition: {$ref: "#/components/schemas/DefaultTenancy"}
    AclBindingRule:
      type: object
      required: [BindType, BindName]
      additionalProperties: false
      properties:
        ID:
          description: In a request, empty or the ID in the path.
          type: string
        Description: {type: string}
        AuthMethod:
          description: The name of the auth method. Required for a new rule, and immutable.
          type: string
        Selector:
          description: A filter expression on the verified identity.
          type: string
        BindType: {type: string, enum: [service, node, role, policy, templated-policy]}
        BindName: {type: string, minLength: 1}
        BindVars: {$ref: "#/components/schemas/AclTemplateVariables"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        ModifyIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/DefaultTenancy"}
        Partition: {$ref: "#/components/schemas/DefaultTenancy"}
    AclToken:
      type: object
      additionalProperties: false
      properties:
        AccessorID:
          description: A UUID. Generated if empty.
          type: string
        SecretID:
          description: A UUID. Generated if empty.
          type: string
        Description: {type: string}
        Policies: {$ref: "#/components/schemas/AclLinks"}
        Roles: {$ref: "#/components/schemas/AclLinks"}
        ServiceIdentities: {$ref: "#/components/schemas/AclServiceIdentities"}
        NodeIdentities: {$ref: "#/components/schemas/AclNodeIdentities"}
        TemplatedPolicies: {$ref: "#/components/schemas/AclTemplatedPolicies"}
        Local: {type: boolean}
        AuthMethod:
          description: The auth method that issued the token. Without `create`, a non-empty value gets 500.
          type: string
        ExpirationTime:
          description: An RFC 3339 time from 1 minute to 24 hours in the future. By default the token never expires.
          type: string
        ExpirationTTL:
          description: In a request, an alternative to `ExpirationTime`. A number means nanoseconds.
          anyOf:
            - $ref: "#/components/schemas/Duration"
            - const: ""
            - type: number
        CreateTime: {$ref: "#/components/schemas/ServerAssigned"}
        Hash: {$ref: "#/components/schemas/ServerAssigned"}
        CreateIndex: {$ref: "#/components/schemas/ServerAssigned"}
        ModifyIndex: {$ref: "#/components/schemas/ServerAssigned"}
        Namespace: {$ref: "#/components/schemas/DefaultTenancy"}
        Partition: {$ref: "#/components/schemas/DefaultTenancy"}
        AuthMethodNamespace: {$ref: "#/components/schemas/Ignored"}
        ACLAuthMethodNamespace: {$ref: "#/components/schemas/Ignored"}
        Name: {$ref: "#/components/schemas/Ignored"}
        Rules:
          description: The rules of a legacy token. Any text other than the empty one gets 500.
          type: [string, "null"]
        Type: {$ref: "#/components/schemas/Ignored"}
        Legacy: {$ref: "#/components/schemas/Ignored"}
    PreparedQuery:
      type: object
      required: [Service]
      additionalProperties: false
      properties:
        ID:
          description: Ignored in favour of the ID in the path.
          type: string
        Name: {type: string}
        Session:
          description: Deletes the query when this session ends. Required if the query has no name and is not a template.
          type: string
        Token:
          description: The ACL token with which the query is executed. The default is the caller's token.
          type: string
        Template:
          type: object
          additionalProperties: false
          properties:
            Type: {type: string, enum: [name_prefix_match, ""]}
            Regexp: {type: string}
            RemoveEmptyTags: {type: boolean}
        Service:
          type: object
          required: [Service]
          additionalProperties: false
          properties:
            Service: {type: string, minLength: 1}
            OnlyPassing: {type: boolean}
            IgnoreCheckIDs: {$ref: "#/components/schemas/NullableStrings"}
            Near: {type: string}
            Tags: {$ref: "#/components/schemas/NullableStrings"}
            NodeMeta: {$ref: "#/components/schemas/StringMap"}
            ServiceMeta: {$ref: "#/components/schemas/StringMap"}
            Connect: {type: boolean}
            SamenessGroup: {type: string}
            Peer: {type: string}
            Failover:
              description: Stored and returned, but never used. `Targets` excludes the other two fields.
              type: object
              additionalProperties: false
              properties:
                NearestN: {type: integer, format: int64, minimum: 0}
                Datacenters: {$ref: "#/components/schemas/NullableStrings"}
                Targets:
                  type: array
                  items:
                    type: object
                    additionalProperties: false
                    properties:
                      Peer: {type: string}
                      Datacenter: {type: string}
        DNS:
          type: object
          additionalProperties: false
          properties:
            TTL:
              description: A duration that is not negative. Stored and returned, but never used.
              type: string
        CreateIndex: {$ref: "#/components/schemas/Ignored"}
        ModifyIndex: {$ref: "#/components/schemas/Ignored"}
