openapi: 3.1.0
info:
  title: infctl-gateway
  version: "1"
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    What clients of a gateway can ask, and what they get. `client-contract.md` says what may be relied on beyond the
    shapes, `errors.md` what each error means. Unknown fields of a body are ignored on OpenAI's paths, and go to the
    engine on `/generate`.
servers:
  - url: http://127.0.0.1:8080
security:
  - {}
  - key: []

paths:
  /v1/chat/completions:
    post:
      operationId: chat
      summary: A chat, whole or as a stream
      parameters: &asked
        - $ref: "#/components/parameters/recovery"
        - $ref: "#/components/parameters/resume"
        - $ref: "#/components/parameters/journal"
        - $ref: "#/components/parameters/priority"
        - $ref: "#/components/parameters/deadline"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/group"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ChatBody"}
      responses: &answers
        "200": {$ref: "#/components/responses/Answer"}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/completions:
    post:
      operationId: completion
      summary: A completion of a text or of token ids, whole or as a stream
      parameters: *asked
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/CompletionBody"}
      responses: *answers
  /generate:
    post:
      operationId: generate
      summary: SGLang's own request, whole or as a stream
      parameters: *asked
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/GenerateBody"}
      responses: *answers
  /v1/streams/{id}:
    parameters:
      - name: id
        in: path
        required: true
        description: The `x-infctl-request-id` of the answer.
        schema: {type: string, minLength: 1}
    get:
      operationId: resume
      summary: Come back to an answer, or follow it beside others
      parameters:
        - name: last-event-id
          in: header
          description: The last `id:` that was read. The answer goes on after it; without it, it begins at its start.
          schema: {type: string, pattern: '^[0-9]+(\.[0-9]+)*-[0-9a-f]{8}$'}
        - name: rewind
          in: query
          description: Send the answer from its start where it does not begin with what the client has, instead of a 409.
          schema: {type: string, enum: ["true", "false"], default: "false"}
        - name: stream
          in: query
          description: "false: wait for the end, and give the whole answer in one body."
          schema: {type: string, enum: ["true", "false"], default: "true"}
      responses: *answers
    delete:
      operationId: cancel
      summary: End a request at once
      responses:
        "200":
          description: It has ended, or is about to.
          content:
            application/json:
              schema:
                type: object
                required: [id, state]
                properties: {id: {type: string}, state: {type: string}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/models:
    get:
      operationId: models
      summary: The models that are served
      responses:
        "200":
          description: One entry for each.
          content:
            application/json:
              schema:
                type: object
                required: [object, data]
                properties:
                  object: {const: list}
                  data:
                    type: array
                    items:
                      type: object
                      required: [id, object, created, owned_by, max_model_len]
                      properties: {id: {type: string}, max_model_len: {type: [integer, "null"]}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /health:
    get:
      operationId: health
      summary: Whether the process lives
      security: []
      responses:
        "200":
          description: It does.
          content:
            application/json:
              schema: {type: object, required: [status], properties: {status: {const: ok}}}
  /ready:
    get:
      operationId: ready
      summary: Whether new requests are served, and on whose word
      security: []
      responses:
        "200": &readiness
          description: "`ready` is true with 200 and false with 503; `reason` says what is missing."
          content:
            application/json:
              schema:
                type: object
                required: [ready, groups, store, reason]
                properties:
                  ready: {type: boolean}
                  groups: {type: array, items: {type: string}}
                  store: {enum: [ok, away, replaced]}
                  reason: {type: [string, "null"]}
        "503": *readiness

components:
  securitySchemes:
    key: {type: http, scheme: bearer}

  parameters:
    recovery:
      name: x-infctl-recovery
      in: header
      description: "`require` refuses a request that could not be continued on another worker."
      schema: {type: string, enum: [best-effort, require]}
    resume:
      name: x-infctl-resume
      in: header
      description: "`on` keeps the request running for a while when the connection is lost."
      schema: {type: string, enum: ["on", "off"], default: "off"}
    journal:
      name: x-infctl-journal
      in: header
      description: When generated tokens go to the store.
      schema: {type: string, enum: ["off", interval, sync]}
    priority:
      name: x-infctl-priority
      in: header
      schema: {type: string, enum: [interactive, standard, batch], default: standard}
    deadline:
      name: x-infctl-deadline
      in: header
      description: Seconds until the answer must be whole; shorter than the cluster's own limit.
      schema: {type: string, pattern: '^[0-9]*[1-9][0-9]*$', maxLength: 9}
    idempotencyKey:
      name: idempotency-key
      in: header
      description: A second request with the same key and body joins the first.
      schema: {type: string, maxLength: 255}
    group:
      name: x-infctl-group
      in: header
      description: Only this group may take the request. A fault releases it.
      schema: {type: string}

  headers:
    requestId:
      description: The request's id, for `/v1/streams/{id}` and for questions to operators.
      required: true
      schema: {type: string}
    recovery:
      description: What happens to the answer when its worker is lost.
      required: true
      schema: {type: string, pattern: '^(exact|continuable|restart-only|none)(; .*)?$'}
    position:
      description: After how many tokens the response begins, where the client came back.
      schema: {type: string}

  responses:
    Answer:
      description: |
        With `"stream": true` server-sent events, else one body; its shape is OpenAI's, or SGLang's on `/generate`.
        A stream that went well ends with `data: [DONE]`, one that did not with an `Error` as its last event.
      headers:
        x-infctl-request-id: {$ref: "#/components/headers/requestId"}
        x-infctl-recovery: {$ref: "#/components/headers/recovery"}
        x-infctl-position: {$ref: "#/components/headers/position"}
      content:
        application/json:
          schema: {type: [object, array]}
        text/event-stream: {}
    Error:
      description: "`error.type` and `error.retryable` are for programs; every one is in `errors.md`."
      headers:
        retry-after:
          description: Seconds to wait before the next try.
          schema: {type: string, pattern: '^[0-9]+$'}
      content:
        application/json:
          schema: {$ref: "#/components/schemas/Error"}

  schemas:
    Error:
      type: object
      required: [error]
      properties:
        error:
          type: object
          required: [message, type, code, param, retryable]
          properties:
            message: {type: string}
            type:
              enum: [invalid_request, model_not_found, unauthorized, overloaded, unavailable, deadline, cancelled,
                     not_recoverable, poison, conflict, internal]
            code: {type: string}
            param: {type: [string, "null"]}
            retryable: {type: boolean}
    # From here on written by tests/hygiene/test_openapi.py, from the bodies that the gateway reads: INFCTL_UPDATE_GOLDEN=1.
    ChatBody:
      type: object
      required: [model, messages]
      properties:
        model: {type: string}
        stream: {type: boolean}
        stream_options: {type: [object, 'null'], properties: {include_usage: {type: boolean, default: false}}, required: []}
        temperature: {type: [number, 'null']}
        top_p: {type: [number, 'null']}
        top_k: {type: [integer, 'null']}
        min_p: {type: [number, 'null']}
        n: {type: [integer, 'null']}
        stop: {type: [string, array, 'null'], items: {type: string}}
        stop_token_ids: {type: [array, 'null'], items: {type: integer}}
        stop_regex: {type: [string, array, 'null'], items: {type: string}}
        presence_penalty: {type: [number, 'null']}
        frequency_penalty: {type: [number, 'null']}
        repetition_penalty: {type: [number, 'null']}
        logit_bias: {type: [object, 'null'], additionalProperties: {type: number}}
        seed: {type: [integer, 'null']}
        min_tokens: {type: integer}
        ignore_eos: {type: boolean}
        skip_special_tokens: {type: boolean}
        no_stop_trim: {type: boolean}
        json_schema: {type: [string, 'null']}
        regex: {type: [string, 'null']}
        ebnf: {type: [string, 'null']}
        structural_tag: {type: [string, 'null']}
        response_format: {type: [object, 'null']}
        lora_path: {type: [string, 'null']}
        session_params: {type: [object, 'null']}
        priority: {type: [integer, 'null']}
        extra_key: {type: [string, 'null']}
        cache_salt: {type: [string, array, 'null'], items: {type: string}}
        return_token_ids: {type: boolean}
        recovery: {type: [string, 'null']}
        messages: {type: array, items: {type: object}}
        max_tokens: {type: [integer, 'null']}
        max_completion_tokens: {type: [integer, 'null']}
        logprobs: {type: [boolean, 'null']}
        top_logprobs: {type: [integer, 'null']}
        tools: {type: [array, 'null'], items: {type: object}}
        tool_choice: {type: [string, object, 'null']}
        parallel_tool_calls: {type: [boolean, 'null']}
        separate_reasoning: {type: boolean}
        stream_reasoning: {type: boolean}
        modalities: {type: [array, 'null'], items: {type: string}}
        reasoning_effort: {type: [string, number, 'null']}
        thinking: {}
        continue_final_message: {type: boolean}
        add_generation_prompt: {type: [boolean, 'null']}
        chat_template_kwargs: {type: [object, 'null']}
    CompletionBody:
      type: object
      required: [model, prompt]
      properties:
        model: {type: string}
        stream: {type: boolean}
        stream_options: {type: [object, 'null'], properties: {include_usage: {type: boolean, default: false}}, required: []}
        temperature: {type: [number, 'null']}
        top_p: {type: [number, 'null']}
        top_k: {type: [integer, 'null']}
        min_p: {type: [number, 'null']}
        n: {type: [integer, 'null']}
        stop: {type: [string, array, 'null'], items: {type: string}}
        stop_token_ids: {type: [array, 'null'], items: {type: integer}}
        stop_regex: {type: [string, array, 'null'], items: {type: string}}
        presence_penalty: {type: [number, 'null']}
        frequency_penalty: {type: [number, 'null']}
        repetition_penalty: {type: [number, 'null']}
        logit_bias: {type: [object, 'null'], additionalProperties: {type: number}}
        seed: {type: [integer, 'null']}
        min_tokens: {type: integer}
        ignore_eos: {type: boolean}
        skip_special_tokens: {type: boolean}
        no_stop_trim: {type: boolean}
        json_schema: {type: [string, 'null']}
        regex: {type: [string, 'null']}
        ebnf: {type: [string, 'null']}
        structural_tag: {type: [string, 'null']}
        response_format: {type: [object, 'null']}
        lora_path: {type: [string, 'null']}
        session_params: {type: [object, 'null']}
        priority: {type: [integer, 'null']}
        extra_key: {type: [string, 'null']}
        cache_salt: {type: [string, array, 'null'], items: {type: string}}
        return_token_ids: {type: boolean}
        recovery: {type: [string, 'null']}
        prompt: {type: [string, array], items: {anyOf: [{type: integer}, {type: string}, {type: array, items: {type: integer}}]}}
        max_tokens: {type: [integer, 'null']}
        best_of: {type: [integer, 'null']}
        echo: {type: boolean}
        suffix: {type: [string, 'null']}
        logprobs: {type: [integer, 'null']}
    GenerateBody:
      type: object
      required: []
      properties:
        text: {type: [string, array, 'null'], items: {type: string}}
        input_ids: {type: [array, 'null'], items: {anyOf: [{type: integer}, {type: array, items: {type: integer}}]}}
        sampling_params: {type: [object, array, 'null'], items: {type: object}}
        stream: {type: boolean}
        model: {type: [string, 'null']}
        recovery: {type: [string, 'null']}
