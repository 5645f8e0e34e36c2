package commands

const topicAttributesHelp = `The attributes of a topic are:
  reserve.time           hours to keep its messages, or days as in 30d; 0 or -1 for the broker's default
  idempotence.window     seconds, up to 3600, in which a repeated send is not stored again
  lite.topic.expiration  minutes, up to 43200, after its last message at which a lite topic is deleted
  namespace              the only namespace whose clients may use the topic
  message.type           the same as --type
  cleanup.policy         DELETE, or COMPACTION to keep the last message of each key; only at creation
  queue.type             SimpleCQ, or BatchCQ to store a batch as one record; only at creation`

const groupAttributesHelp = `The attributes of a group are:
  priority.factor                    percent of its pops that take the highest priority first; 100 by default
  lite.bind.topic                    the parent topic whose lite topics it consumes
  lite.sub.model                     Shared, or Exclusive so that a new subscriber displaces the others
  lite.sub.wildcard                  any value, so that the members share all lite topics
  lite.sub.client.quota              lite topics per client; 2000 by default
  lite.sub.reset.offset.exclusive    true, to start again at the first message when a client is displaced
  lite.sub.reset.offset.unsubscribe  true, to do so when a client unsubscribes
  lite.sub.client.max.event.cnt      events per client; only Apache RocketMQ needs this limit`
