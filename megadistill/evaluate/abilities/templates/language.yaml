# Model-written. No question names its language, and each needs a sentence as its answer.
slots:
  spanish: el café, el ajedrez, la lluvia, la música, la agricultura, el océano, la amistad, el invierno
  chinese: 茶叶, 长城, 熊猫, 音乐, 农业, 海洋, 友谊, 冬天
  french: le fromage, les abeilles, la pluie, la lecture, les montagnes, le sommeil, le cinéma, les forêts
  japanese: お茶, 桜, 電車, 音楽, 富士山, 睡眠, 読書, 台風
  german: das Brot, den Wald, den Mond, die Eisenbahn, den Schlaf, die Bienen, den Herbst, das Wandern
  russian: чае, космосе, зиме, музыке, шахматах, дружбе, лесе, море
  portuguese: o futebol, a chuva, as florestas, a leitura, o sono, as praias, a lua, os cães
  arabic: القهوة, الصحراء, القمر, القراءة, الزراعة, البحر, الصداقة, النوم
  italian: sul caffè, sui vulcani, sulla pioggia, sulla pittura, sul sonno, sul mare, sui gatti, sulla primavera
  korean: 김치, 바다, 음악, 독서, 겨울, 우정, 운동, 고양이
  dutch: fietsen, tulpen, de regen, de zee, kaas, vriendschap, de maan, molens
  hindi: चाय, बारिश, संगीत, खेती, हिमालय, दोस्ती, योग, नींद
templates:
  spanish:
    ask:
      - Cuéntame algo interesante sobre <spanish>.
      - ¿Qué le dirías a un niño sobre <spanish>?
      - Escribe dos frases sobre <spanish>.
    checks: {min_words: 4, language: Spanish}
    example: Es un tema muy interesante del que se puede aprender mucho.
  chinese:
    ask:
      - 请简单介绍一下<chinese>。
      - 你会怎样向孩子解释<chinese>？
      - 请写两句关于<chinese>的话。
    checks: {min_words: 8, language: Chinese}
    example: 这是一个很有意思的话题，我们可以从中学到很多。
  french:
    ask:
      - Dis-moi quelque chose d'intéressant sur <french>.
      - Que dirais-tu à un enfant sur <french> ?
      - Écris deux phrases sur <french>.
    checks: {min_words: 4, language: French}
    example: C'est un sujet très intéressant dont on peut beaucoup apprendre.
  japanese:
    ask:
      - <japanese>について簡単に教えてください。
      - <japanese>について子どもにどう説明しますか？
      - <japanese>について短い文章を書いてください。
    checks: {min_words: 8, language: Japanese}
    example: とても面白い話題で、学べることがたくさんあります。
  german:
    ask:
      - Erzähl mir etwas Interessantes über <german>.
      - Was würdest du einem Kind über <german> sagen?
      - Schreibe zwei Sätze über <german>.
    checks: {min_words: 4, language: German}
    example: Das ist ein spannendes Thema, über das man viel lernen kann.
  russian:
    ask:
      - Расскажи что-нибудь интересное о <russian>.
      - Что бы ты рассказал ребёнку о <russian>?
      - Напиши два предложения о <russian>.
    checks: {min_words: 4, language: Russian}
    example: Это очень интересная тема, о которой можно многое узнать.
  portuguese:
    ask:
      - Conte-me uma coisa interessante sobre <portuguese>.
      - O que você diria a uma criança sobre <portuguese>?
      - Escreva duas frases sobre <portuguese>.
    checks: {min_words: 4, language: Portuguese}
    example: É um assunto muito interessante, com o qual você pode aprender muito.
  arabic:
    ask:
      - أخبرني بشيء مثير للاهتمام عن <arabic>.
      - ماذا تقول لطفل عن <arabic>؟
      - اكتب جملتين عن <arabic>.
    checks: {min_words: 4, language: Arabic}
    example: هذا موضوع ممتع يمكن أن نتعلم منه الكثير.
  italian:
    ask:
      - Raccontami qualcosa di interessante <italian>.
      - Che cosa diresti a un bambino <italian>?
      - Scrivi due frasi <italian>.
    checks: {min_words: 4, language: Italian}
    example: È un argomento molto interessante da cui si può imparare tanto.
  korean:
    ask:
      - <korean>에 대해 간단히 알려 주세요.
      - 아이에게 <korean>에 대해 어떻게 설명하시겠어요?
      - <korean>에 대해 두 문장을 써 주세요.
    checks: {min_words: 4, language: Korean}
    example: 아주 흥미로운 주제이고 배울 점이 많습니다.
  dutch:
    ask:
      - Vertel me iets interessants over <dutch>.
      - Wat zou je een kind vertellen over <dutch>?
      - Schrijf twee zinnen over <dutch>.
    checks: {min_words: 4, language: Dutch}
    example: Dat is een boeiend onderwerp waar je veel van kunt leren.
  hindi:
    ask:
      - <hindi> के बारे में कुछ बताइए।
      - आप बच्चे को <hindi> के बारे में क्या बताएँगे?
      - <hindi> पर दो वाक्य लिखिए।
    checks: {min_words: 4, language: Hindi}
    example: यह बहुत रोचक विषय है और इससे हम काफ़ी सीख सकते हैं।
