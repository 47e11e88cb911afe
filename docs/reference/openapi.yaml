openapi: 3.1.0
info:
  title: infctl-gateway
  version: "1"
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    The gateway's client API. See `docs/clients/api.md` for behaviour and `docs/clients/errors.md` for errors.
    Other body fields go to the engine, or are named in `x-infctl-ignored`.
servers:
  - url: http://127.0.0.1:8080
security:
  - {}
  - key: []

paths:
  /v1/chat/completions:
    post:
      operationId: chat
      summary: Create a chat completion
      description: For a vision model, messages may have `image_url` parts with a data URL or the URL of an allowed host.
      parameters: &options
        - $ref: "#/components/parameters/recovery"
        - $ref: "#/components/parameters/resume"
        - $ref: "#/components/parameters/streamIds"
        - $ref: "#/components/parameters/journal"
        - $ref: "#/components/parameters/priority"
        - $ref: "#/components/parameters/deadline"
        - $ref: "#/components/parameters/idempotencyKey"
        - $ref: "#/components/parameters/group"
        - $ref: "#/components/parameters/session"
        - $ref: "#/components/parameters/replaces"
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ChatBody"}
      responses: &responses
        "200": {$ref: "#/components/responses/Answer"}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/completions:
    post:
      operationId: completion
      summary: Complete a prompt given as text or token ids
      parameters: *options
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/CompletionBody"}
      responses: *responses
  /v1/responses:
    post:
      operationId: createResponse
      summary: Create a response with OpenAI's Responses API
      description: For a vision model, user messages and tool outputs may have `input_image` parts.
      parameters: *options
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ResponsesBody"}
      responses: &response
        "200": {$ref: "#/components/responses/Response"}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/responses/{id}:
    parameters: &responseId
      - {name: id, in: path, required: true, schema: {type: string, minLength: 1}}
    get:
      operationId: retrieveResponse
      summary: Return a stored or running response, or stream a background response
      parameters:
        - name: stream
          in: query
          schema: {type: string, enum: ["true", "false"], default: "false"}
        - &startingAfter
          name: starting_after
          in: query
          description: The sequence number of the last event received from a background response.
          schema: {type: integer, minimum: -1}
      responses: *response
    delete:
      operationId: deleteResponse
      summary: Cancel and delete a response
      responses:
        "200":
          description: The response is deleted.
          content:
            application/json:
              schema: {type: object, required: [id, object, deleted], properties: {deleted: {const: true}}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/responses/{id}/cancel:
    parameters: *responseId
    post:
      operationId: cancelResponse
      summary: End a response if it is running, and return it
      responses: *response
  /v1/messages:
    post:
      operationId: messages
      summary: Create a message with Anthropic's API
      description: For a vision model, user messages and tool results may have `image` blocks.
      security: &anthropicKeys [{}, {key: []}, {xApiKey: []}]
      parameters: *options
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/MessagesBody"}
      responses:
        "200": {$ref: "#/components/responses/Message"}
        4XX: {$ref: "#/components/responses/AnthropicError"}
        5XX: {$ref: "#/components/responses/AnthropicError"}
  /v1/messages/count_tokens:
    post:
      operationId: countTokens
      summary: Count the prompt tokens of a message request
      security: *anthropicKeys
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/CountTokensBody"}
      responses:
        "200":
          description: The length of the rendered prompt.
          content:
            application/json:
              schema: {type: object, required: [input_tokens], properties: {input_tokens: {type: integer}}}
        4XX: {$ref: "#/components/responses/AnthropicError"}
        5XX: {$ref: "#/components/responses/AnthropicError"}
  /generate:
    post:
      operationId: generate
      summary: Generate with SGLang's native API
      parameters: *options
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/GenerateBody"}
      responses: *responses
    put:
      operationId: generatePut
      summary: The same as POST
      parameters: *options
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/GenerateBody"}
      responses: *responses
  /tokenize: &tokenize
    post:
      summary: Turn text or a chat into token ids
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/TokenizeBody"}
      responses:
        "200":
          description: "`tokens` and `count` have one entry per text if `prompt` is a list."
          content:
            application/json:
              schema:
                type: object
                required: [tokens, count, max_model_len]
                properties: {tokens: {type: array}, count: {type: [integer, array]}, max_model_len: {type: integer}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/tokenize: *tokenize
  /detokenize: &detokenize
    post:
      summary: Turn token ids into text
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/DetokenizeBody"}
      responses:
        "200":
          description: "`text` is a list if `tokens` is a list of lists."
          content:
            application/json:
              schema: {type: object, required: [text], properties: {text: {type: [string, array]}}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/detokenize: *detokenize
  /v1/embeddings:
    post:
      summary: Embed texts or token ids
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/EmbeddingsBody"}
      responses:
        "200":
          description: SGLang's response.
          content:
            application/json:
              schema: {type: object, required: [data, model, usage]}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/rerank:
    post: &rerank
      summary: Score documents against a query
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/RerankBody"}
      responses:
        "200":
          description: SGLang's response.
          content:
            application/json:
              schema: {type: array, items: {type: object, required: [score, index]}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
    put: *rerank
  /v1/streams/{id}:
    parameters:
      - name: id
        in: path
        required: true
        description: The response's `x-infctl-request-id`.
        schema: {type: string, minLength: 1}
    get:
      operationId: resume
      summary: Resume or follow a response
      parameters:
        - name: last-event-id
          in: header
          description: The last event id received. Without it, the response starts from the beginning.
          schema: {type: string, pattern: '^[0-9]+(\.[0-9]+)*-[0-9a-f]{8}$'}
        - name: rewind
          in: query
          description: Start from the beginning instead of returning 409 when the event id does not match.
          schema: {type: string, enum: ["true", "false"], default: "false"}
        - name: stream
          in: query
          description: "`false` waits for the end and returns one body."
          schema: {type: string, enum: ["true", "false"], default: "true"}
        - *startingAfter
      responses: *responses
    delete:
      operationId: cancel
      summary: Cancel a request
      responses:
        "200":
          description: The request has ended or is being cancelled.
          content:
            application/json:
              schema:
                type: object
                required: [id, state]
                properties: {id: {type: string}, state: {type: string}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/tool-executions/{key}:
    parameters: &toolKey
      - {name: key, in: path, required: true, description: The tool call's idempotency key., schema: {type: string, minLength: 1}}
    get:
      operationId: toolExecution
      summary: Read a tool execution, or wait for its outcome
      parameters:
        - {name: wait, in: query, description: Seconds to wait while it is running., schema: {type: number, minimum: 0, maximum: 60}}
      responses: &execution
        "200":
          description: The execution. Only the response to a claim has `action` and `claim_id`.
          content:
            application/json:
              schema:
                type: object
                required: [object, key, name, state, attempts, result, result_omitted, error, created_at, updated_at]
                properties:
                  object: {const: tool_execution}
                  state: {enum: [running, succeeded, failed, unknown, released]}
                  attempts: {type: integer}
                  result_omitted: {type: boolean}
                  error: {type: [string, "null"]}
                  action: {enum: [run, compensate, none]}
                  claim_id: {type: [string, "null"]}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
    post:
      operationId: claimTool
      summary: Claim a tool call
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ToolClaimBody"}
      responses: *execution
  /v1/tool-executions/{key}/renew:
    parameters: *toolKey
    post:
      operationId: renewTool
      summary: Renew a claim's lease
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ToolRenewBody"}
      responses: *execution
  /v1/tool-executions/{key}/result:
    parameters: *toolKey
    post:
      operationId: recordTool
      summary: Record a claim's outcome
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/ToolResultBody"}
      responses: *execution
  /v1/models:
    get:
      operationId: models
      summary: List the served models
      responses:
        "200":
          description: One entry per model, alias and adapter.
          content:
            application/json:
              schema:
                type: object
                required: [object, data]
                properties:
                  object: {const: list}
                  data:
                    type: array
                    items: &model
                      type: object
                      required: [id, object, created, owned_by, root, parent, max_model_len]
                      properties: {id: {type: string}, max_model_len: {type: [integer, "null"]}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /v1/models/{id}:
    get:
      operationId: model
      summary: Describe one model, alias or adapter
      parameters:
        - {name: id, in: path, required: true, schema: {type: string, minLength: 1}}
      responses:
        "200":
          description: Its entry in `/v1/models`.
          content:
            application/json:
              schema: *model
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /model_info: &info
    get:
      summary: Read the public part of a worker's answer to the same route
      parameters:
        - {name: model, in: query, description: Needed if there is no default model., schema: {type: string}}
      responses:
        "200":
          description: SGLang's fields, without keys, addresses or the command line.
          content:
            application/json:
              schema: {type: object, required: [model_path, served_model_name]}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /get_model_info: *info
  /server_info: *info
  /get_server_info: *info
  /metrics:
    get:
      summary: Read every engine's Prometheus series, with the label `group`
      responses:
        "200": {description: The series., content: {text/plain: {schema: {type: string}}}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /abort_request:
    post:
      summary: End the caller's own requests, by their `rid` or all of them
      requestBody:
        required: true
        content:
          application/json:
            schema: {$ref: "#/components/schemas/Abort"}
      responses:
        "200":
          description: How many requests were ended.
          content:
            application/json:
              schema: {type: object, required: [aborted], properties: {aborted: {type: integer}}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
  /flush_cache: &operatorRoute
    post: &onAllGroups
      summary: Send SGLang's request of this name to every group; for operators
      parameters:
        - {name: group, in: query, description: Only this group., schema: {type: string}}
        - {name: model, in: query, description: Only the groups of this model., schema: {type: string}}
      responses:
        "200": {description: Every group has done it., content: {text/plain: {schema: {type: string}}}}
        4XX: {$ref: "#/components/responses/Error"}
        5XX: {$ref: "#/components/responses/Error"}
    get: *onAllGroups
  /hicache/storage-backend/clear: {post: *onAllGroups}
  /clear_hicache_storage_backend: *operatorRoute
  /start_profile: *operatorRoute
  /stop_profile: *operatorRoute
  /start_expert_distribution_record: *operatorRoute
  /stop_expert_distribution_record: *operatorRoute
  /dump_expert_distribution_record: *operatorRoute
  /health:
    get:
      operationId: health
      summary: Check liveness
      security: []
      responses:
        "200":
          description: The process is running.
          content:
            application/json:
              schema: {type: object, required: [status], properties: {status: {const: ok}}}
  /health_generate:
    get:
      operationId: healthGenerate
      summary: Check readiness, under SGLang's name
      security: []
      responses:
        "200": &generates {description: The same as `/ready`., content: {application/json: {schema: {type: object}}}}
        "503": *generates
  /ping:
    get:
      operationId: ping
      summary: Check readiness, under SageMaker's name
      security: []
      responses: {"200": *generates, "503": *generates}
  /:
    get:
      operationId: root
      summary: Check liveness, as Ollama's clients do
      responses:
        "200": {description: The same as `/health`., content: {application/json: {schema: {type: object}}}}
  /ready:
    get:
      operationId: ready
      summary: Check readiness
      security: []
      responses:
        "200": &readiness
          description: "`ready` is true with 200 and false with 503; `reason` explains a 503."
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
    xApiKey: {type: apiKey, in: header, name: x-api-key}

  parameters:
    recovery:
      name: x-infctl-recovery
      in: header
      description: "`require` rejects a request that could not survive a worker failure."
      schema: {type: string, enum: [best-effort, require]}
    resume:
      name: x-infctl-resume
      in: header
      description: "`on` keeps the request running for a grace period after a disconnect."
      schema: {type: string, enum: ["on", "off"], default: "off"}
    streamIds:
      name: x-infctl-stream-ids
      in: header
      description: Whether a stream has event ids and comments. The default depends on the gateway's `streamIds`.
      schema: {type: string, enum: ["on", "off"]}
    journal:
      name: x-infctl-journal
      in: header
      description: When generated tokens are written to etcd.
      schema: {type: string, enum: ["off", interval, sync]}
    priority:
      name: x-infctl-priority
      in: header
      schema: {type: string, enum: [interactive, standard, batch], default: standard}
    deadline:
      name: x-infctl-deadline
      in: header
      description: Timeout for the whole response in seconds, capped by the gateway's limit.
      schema: {type: string, pattern: '^[0-9]*[1-9][0-9]*$', maxLength: 9}
    idempotencyKey:
      name: idempotency-key
      in: header
      description: A second request with the same key and body joins the first.
      schema: {type: string, maxLength: 255}
    group:
      name: x-infctl-group
      in: header
      description: Pins the request to one group until a fault occurs.
      schema: {type: string}
    replaces:
      name: x-infctl-replaces
      in: header
      description: The id of a request that this one repeats. Fails if one of that request's tool calls was claimed.
      schema: {type: string}
    session:
      name: x-infctl-session
      in: header
      description: Requests with the same value go to the same group while it has capacity.
      schema: {type: string, maxLength: 255}

  headers:
    requestId:
      description: The request id, used by `/v1/streams/{id}` and in logs.
      required: true
      schema: {type: string}
    recovery:
      description: The recovery contract, which describes what happens if the worker fails.
      required: true
      schema: {type: string, pattern: '^(exact|continuable|restart-only|none)(; .*)?$'}
    position:
      description: The number of tokens skipped by a resumed response.
      schema: {type: string}

  responses:
    Answer:
      description: |
        Server-sent events with `"stream": true`, otherwise one body, in OpenAI's format or SGLang's on `/generate`.
        A successful stream ends with `data: [DONE]`, and a failed one with an `Error` event.
      headers:
        x-infctl-request-id: {$ref: "#/components/headers/requestId"}
        x-infctl-recovery: {$ref: "#/components/headers/recovery"}
        x-infctl-ignored:
          description: Request fields that were left out or are not enforced, `tools.TYPE` for hosted tools that were left out (at most 16), and `images`, `video` or `audio` if a model was not shown those of a tool result.
          schema: {type: string}
        x-infctl-position: {$ref: "#/components/headers/position"}
      content:
        application/json:
          schema: {type: [object, array]}
        text/event-stream: {}
    Response:
      description: A response object, or its events, ending with `response.completed`, `.incomplete` or `.failed`.
      content:
        application/json:
          schema:
            type: object
            required: [id, object, created_at, model, status, output, error, incomplete_details, usage]
            properties:
              object: {const: response}
              status: {enum: [in_progress, completed, incomplete, failed, cancelled]}
        text/event-stream: {}
    Message:
      description: Anthropic's events with `stream`, ending with `message_stop` or `error`; otherwise one message.
      headers:
        x-infctl-request-id: {$ref: "#/components/headers/requestId"}
        x-infctl-recovery: {$ref: "#/components/headers/recovery"}
      content:
        application/json:
          schema: {type: object, required: [id, type, role, model, content, stop_reason, stop_sequence, usage]}
        text/event-stream: {}
    AnthropicError:
      description: An error in Anthropic's format. `code`, `param` and `retryable` are those of `Error`.
      content:
        application/json:
          schema:
            type: object
            required: [type, error]
            properties:
              type: {const: error}
              error:
                type: object
                required: [type, message, code, param, retryable]
                properties: {type: {type: string, pattern: '^[a-z_]+_error$|^request_too_large$'}}
    Error:
      description: "An error. Programs should use `error.type`, `error.code` and `error.retryable`."
      headers:
        retry-after:
          description: Seconds to wait before retrying.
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
    # The rest is generated from the gateway's request types by tests/hygiene/test_openapi.py with INFCTL_UPDATE_GOLDEN=1.
    ChatBody:
      type: object
      required: [messages]
      properties:
        model: {type: string}
        stream: {type: boolean}
        stream_options: {type: [object, 'null'], properties: {include_usage: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, continuous_usage_stats: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, include_internal_content: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: []}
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
        watermark: {type: [object, 'null']}
        lora_path: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        session_id: {type: [string, 'null']}
        session_params: {type: [object, 'null']}
        priority: {type: [integer, 'null']}
        extra_key: {type: [string, array, 'null'], items: {type: string}}
        cache_salt: {type: [string, array, 'null'], items: {type: string}}
        rid: {type: [string, array, 'null'], items: {type: string}}
        return_token_ids: {type: boolean}
        return_hidden_states: {anyOf: [{type: boolean}, {enum: [last]}]}
        return_routed_experts: {type: boolean}
        routed_experts_start_len: {type: integer}
        return_cached_tokens_details: {type: boolean}
        return_spec_tokens_details: {type: boolean}
        recovery: {type: [string, 'null']}
        user: {}
        custom_logit_processor: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        custom_params: {type: [object, 'null']}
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
        reasoning_effort: {type: [string, number, 'null']}
        reasoning: {}
        thinking: {}
        task: {type: [string, 'null']}
        continue_final_message: {type: boolean}
        chat_template_kwargs: {type: [object, 'null']}
        input_ids: {type: [array, 'null'], items: {type: integer, minimum: 0, exclusiveMaximum: 2147483648}}
        return_prompt_token_ids: {type: boolean}
        return_meta_info: {type: boolean}
        return_input_ids_in_sglext: {type: boolean}
        return_output_ids_in_sglext: {type: boolean}
        return_sampling_mask: {type: boolean}
        sampling_logprobs_mode: {type: [string, 'null']}
        modalities: {type: [array, 'null'], items: {type: string}}
        add_generation_prompt: {type: [boolean, 'null']}
    CompletionBody:
      type: object
      required: [prompt]
      properties:
        model: {type: string}
        stream: {type: boolean}
        stream_options: {type: [object, 'null'], properties: {include_usage: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, continuous_usage_stats: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, include_internal_content: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: []}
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
        watermark: {type: [object, 'null']}
        lora_path: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        session_id: {type: [string, 'null']}
        session_params: {type: [object, 'null']}
        priority: {type: [integer, 'null']}
        extra_key: {type: [string, array, 'null'], items: {type: string}}
        cache_salt: {type: [string, array, 'null'], items: {type: string}}
        rid: {type: [string, array, 'null'], items: {type: string}}
        return_token_ids: {type: boolean}
        return_hidden_states: {anyOf: [{type: boolean}, {enum: [last]}]}
        return_routed_experts: {type: boolean}
        routed_experts_start_len: {type: integer}
        return_cached_tokens_details: {type: boolean}
        return_spec_tokens_details: {type: boolean}
        recovery: {type: [string, 'null']}
        user: {}
        custom_logit_processor: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        custom_params: {type: [object, 'null']}
        prompt: {type: [string, array], items: {anyOf: [{type: integer}, {type: string}, {type: array, items: {type: integer}}]}}
        max_tokens: {type: [integer, 'null']}
        best_of: {type: [integer, 'null']}
        echo: {type: boolean}
        logprobs: {type: [integer, 'null']}
        suffix: {type: [string, 'null']}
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
        rid: {type: [string, array, 'null'], items: {type: string}}
        return_prompt_token_ids: {type: boolean}
        return_logprob: {type: [boolean, array, 'null'], items: {type: boolean}}
        logprob_start_len: {type: [integer, array, 'null'], items: {type: integer}}
        top_logprobs_num: {type: [integer, array, 'null'], items: {type: integer}}
        token_ids_logprob: {type: [array, 'null'], items: {anyOf: [{type: integer}, {type: array, items: {type: integer}}]}}
    MessagesBody:
      type: object
      required: [messages, max_tokens]
      properties:
        model: {type: [string, 'null']}
        messages: {type: array, items: {title: Message, type: object, properties: {role: {enum: [assistant, system, user]}, content: {anyOf: [{type: string}, {type: array, items: {type: object}}]}, clear_at: {anyOf: [{enum: [never, next_user_message]}, {type: 'null'}], default: null}}, required: [role, content]}}
        system: {type: [string, array, 'null'], items: {title: Text, type: object, properties: {type: {enum: [text]}, text: {type: string}}, required: [type, text]}}
        tools: {type: [array, 'null'], items: {title: Tool, description: A `type` other than `custom` names a tool that Anthropic defines or runs., type: object, properties: {name: {anyOf: [{type: string}, {type: 'null'}], default: null}, type: {anyOf: [{type: string}, {type: 'null'}], default: null}, description: {anyOf: [{type: string}, {type: 'null'}], default: null}, input_schema: {anyOf: [{type: object}, {type: 'null'}], default: null}, strict: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, defer_loading: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: []}}
        tool_choice: {type: [object, 'null'], properties: {type: {enum: [any, auto, none, tool]}, name: {anyOf: [{type: string}, {type: 'null'}], default: null}, disable_parallel_tool_use: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: [type]}
        thinking: {type: [object, 'null'], properties: {type: {enum: [adaptive, disabled, enabled]}}, required: [type]}
        output_config: {type: [object, 'null'], properties: {effort: {anyOf: [{enum: [high, low, max, medium, minimal, xhigh]}, {type: 'null'}], default: null}, format: {anyOf: [{type: object}, {type: 'null'}], default: null}}, required: []}
        output_format: {type: [object, 'null'], properties: {type: {enum: [json_schema]}, schema: {type: object}}, required: [type, schema]}
        max_tokens: {type: integer, minimum: 1}
        stream: {type: [boolean, 'null']}
        stop_sequences: {type: [array, 'null'], items: {type: string}}
        temperature: {type: [number, 'null']}
        top_p: {type: [number, 'null']}
        top_k: {type: [integer, 'null']}
        cache_salt: {type: [string, 'null']}
        recovery: {type: [string, 'null']}
    CountTokensBody:
      type: object
      required: [messages]
      properties:
        model: {type: [string, 'null']}
        messages: {type: array, items: {title: Message, type: object, properties: {role: {enum: [assistant, system, user]}, content: {anyOf: [{type: string}, {type: array, items: {type: object}}]}, clear_at: {anyOf: [{enum: [never, next_user_message]}, {type: 'null'}], default: null}}, required: [role, content]}}
        system: {type: [string, array, 'null'], items: {title: Text, type: object, properties: {type: {enum: [text]}, text: {type: string}}, required: [type, text]}}
        tools: {type: [array, 'null'], items: {title: Tool, description: A `type` other than `custom` names a tool that Anthropic defines or runs., type: object, properties: {name: {anyOf: [{type: string}, {type: 'null'}], default: null}, type: {anyOf: [{type: string}, {type: 'null'}], default: null}, description: {anyOf: [{type: string}, {type: 'null'}], default: null}, input_schema: {anyOf: [{type: object}, {type: 'null'}], default: null}, strict: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, defer_loading: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: []}}
        tool_choice: {type: [object, 'null'], properties: {type: {enum: [any, auto, none, tool]}, name: {anyOf: [{type: string}, {type: 'null'}], default: null}, disable_parallel_tool_use: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: [type]}
        thinking: {type: [object, 'null'], properties: {type: {enum: [adaptive, disabled, enabled]}}, required: [type]}
        output_config: {type: [object, 'null'], properties: {effort: {anyOf: [{enum: [high, low, max, medium, minimal, xhigh]}, {type: 'null'}], default: null}, format: {anyOf: [{type: object}, {type: 'null'}], default: null}}, required: []}
        output_format: {type: [object, 'null'], properties: {type: {enum: [json_schema]}, schema: {type: object}}, required: [type, schema]}
    TokenizeBody:
      type: object
      required: []
      properties:
        model: {type: [string, 'null']}
        prompt: {type: [string, array, 'null'], items: {type: string}}
        messages: {type: [array, 'null']}
        add_special_tokens: {type: [boolean, 'null']}
        add_generation_prompt: {type: [boolean, 'null']}
    DetokenizeBody:
      type: object
      required: [tokens]
      properties:
        model: {type: [string, 'null']}
        tokens: {type: array, items: {anyOf: [{type: integer}, {type: array, items: {type: integer}}]}}
        skip_special_tokens: {type: [boolean, 'null']}
    EmbeddingsBody:
      type: object
      required: [input]
      properties:
        model: {type: [string, 'null'], maxLength: 1024}
        input: {type: [string, array], items: {anyOf: [{type: string}, {type: integer}, {type: array, items: {type: integer}}, {type: object, additionalProperties: {anyOf: [{type: string}, {type: 'null'}]}}]}}
        encoding_format: {type: [string, 'null']}
        dimensions: {type: [integer, 'null']}
        lora_path: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        embed_override_token_id: {type: [integer, 'null']}
        embed_overrides: {type: [array, 'null'], items: {anyOf: [{type: array, items: {type: array, items: {type: number}}}, {type: 'null'}]}}
    RerankBody:
      type: object
      required: [query, documents]
      properties:
        model: {type: [string, 'null'], maxLength: 1024}
        query: {type: [string, array], items: {type: object}}
        documents: {type: array, items: {anyOf: [{type: string}, {type: array, items: {type: object}}]}}
        instruct: {type: [string, 'null']}
        top_n: {type: [integer, 'null']}
        return_documents: {type: [boolean, 'null']}
    ResponsesBody:
      type: object
      required: []
      properties:
        model: {type: string}
        stream: {type: boolean}
        stream_options: {type: [object, 'null'], properties: {include_usage: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, continuous_usage_stats: {anyOf: [{type: boolean}, {type: 'null'}], default: null}, include_internal_content: {anyOf: [{type: boolean}, {type: 'null'}], default: null}}, required: []}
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
        watermark: {type: [object, 'null']}
        lora_path: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        session_id: {type: [string, 'null']}
        session_params: {type: [object, 'null']}
        priority: {type: [integer, 'null']}
        extra_key: {type: [string, array, 'null'], items: {type: string}}
        cache_salt: {type: [string, array, 'null'], items: {type: string}}
        rid: {type: [string, array, 'null'], items: {type: string}}
        return_token_ids: {type: boolean}
        return_hidden_states: {anyOf: [{type: boolean}, {enum: [last]}]}
        return_routed_experts: {type: boolean}
        routed_experts_start_len: {type: integer}
        return_cached_tokens_details: {type: boolean}
        return_spec_tokens_details: {type: boolean}
        recovery: {type: [string, 'null']}
        user: {type: [string, 'null']}
        custom_logit_processor: {type: [string, array, 'null'], items: {anyOf: [{type: string}, {type: 'null'}]}}
        custom_params: {type: [object, 'null']}
        input: {type: [string, array, 'null'], items: {type: object}}
        instructions: {type: [string, 'null']}
        previous_response_id: {type: [string, 'null']}
        max_output_tokens: {type: [integer, 'null']}
        tools: {type: [array, 'null'], items: {type: object}}
        tool_choice: {type: [string, object, 'null']}
        parallel_tool_calls: {type: [boolean, 'null']}
        text: {type: [object, 'null'], properties: {format: {anyOf: [{type: object}, {type: 'null'}], default: null}}, required: []}
        reasoning: {type: [object, 'null'], properties: {effort: {anyOf: [{type: string}, {type: 'null'}], default: null}, summary: {anyOf: [{type: string}, {type: 'null'}], default: null}}, required: []}
        include: {type: [array, 'null'], items: {type: string}}
        top_logprobs: {type: [integer, 'null']}
        store: {type: [boolean, 'null']}
        background: {type: [boolean, 'null']}
        truncation: {anyOf: [{enum: [auto, disabled]}, {type: 'null'}]}
        metadata: {type: [object, 'null']}
        request_id: {type: [string, 'null']}
        chat_template_kwargs: {type: [object, 'null']}
    ToolClaimBody:
      type: object
      required: [name, arguments]
      properties:
        name: {type: string, maxLength: 256, minLength: 1}
        arguments: {type: [object, string]}
        idempotent: {type: boolean}
        compensate: {type: boolean}
        lease_seconds: {type: integer, minimum: 2, maximum: 3600}
        claim_id: {type: [string, 'null'], maxLength: 128, minLength: 16}
    ToolRenewBody:
      type: object
      required: [claim_id]
      properties:
        claim_id: {type: string, maxLength: 128, minLength: 16}
    ToolResultBody:
      type: object
      required: [claim_id]
      properties:
        claim_id: {type: string, maxLength: 128, minLength: 16}
        state: {enum: [failed, succeeded, unknown]}
        result: {}
        result_omitted: {type: boolean}
        error: {type: string}
    Abort:
      type: object
      required: []
      properties:
        rid: {type: [string, 'null'], maxLength: 1032}
        abort_all: {type: boolean}
