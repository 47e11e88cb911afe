# A gateway's keysFile: API keys and their limits. `infctl auth key new NAME --keys-file FILE` adds an entry.
# Only digests are stored, never the keys. An omitted limit, or 0, means unlimited.
apiVersion: infctl/v1
kind: ApiKeys
keys:
  - name: search                    # the principal that owns the streams; keys may share it
    sha256: 7f0a4b0f8a5e4f6c3b1d2e9a8c7b6a5f4e3d2c1b0a9f8e7d6c5b4a3f2e1d0c9b   # printf %s KEY | sha256sum
    requestsPerMinute: 600          # also the burst size
    tokensPerMinute: 2000000        # prompt and output tokens; unused ones are refunded
    concurrent: 64                  # choices being generated at once
    weight: 2                       # in a full pool, twice the tokens of a key with the default of 1
    models: [tiny]                  # default: all
    expires: 2027-06-30
  - name: oncall
    sha256: 0c9b8a7f6e5d4c3b2a1f0e9d8c7b6a5f4e3d2c1b0a9f8e7d6c5b4a3f2e1d0c9b
    operator: true                  # may read and cancel all principals' streams
  - name: batch.example             # no sha256: limits for the client certificate with this CN
    concurrent: 256
