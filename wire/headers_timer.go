package wire

// RecallMessageRequestHeader is the request header of RECALL_MESSAGE (370).
type RecallMessageRequestHeader struct {
	ProducerGroup *string `wire:"producerGroup"`
	Topic         string  `wire:"topic,required"`
	RecallHandle  string  `wire:"recallHandle,required"` // from the send response
}

// RecallMessageResponseHeader is the response header of RECALL_MESSAGE (370).
type RecallMessageResponseHeader struct {
	MsgID  *string `wire:"msgId"` // UNIQ_KEY of the recalled message; absent after an error
	Region string  `wire:"MSG_REGION"`
}
